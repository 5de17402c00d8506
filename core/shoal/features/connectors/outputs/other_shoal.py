"""An output that sends events to another shoal store, at `shoal+http(s)://TOKEN@HOST:PORT/STORE?ca=FILE`.

Each connection has its own object, which the output's task calls on the event loop. The engine sets `ledger` when a
batch should get a receipt, and reads `first_receipts` after `connect` and `last_receipt` after `send` (see
`KeepsReceipts`). Later requests repeat the target's history id, and those for a receipt also its known receipts, so
that a restored or rolled-back target refuses them.
"""

# A receipt records how far this output has come: a position, and a *round*, which rises whenever the output goes back
# to earlier events. The `ledger` has the current round, and the output's name at the target, its *sender*.
#
# The class of an exception tells the engine what has happened:
# - `Outage`: the target is expected to recover by itself.
# - `WrongSetup`: an operator must correct something.
# - `Refused`: the batch is to blame. It is halved until the bad event is found, which is then parked.
# - `Suspect`: a rule of the target may refuse some events or all. So they are parked only if others are accepted.

from __future__ import annotations

import asyncio
import gzip
import re
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Final
from urllib.parse import parse_qsl, quote, unquote, urlsplit

import aiohttp
import msgspec
from msgspec.structs import replace

from shoal.client.http_messages import HISTORY
from shoal.client.node_selection import NodeView
from shoal.client.problems import error_of
from shoal.errors import AlreadyExists, Forbidden, InvalidRequest, OtherHistory, OutdatedNode, Unauthorized
from shoal.features.connectors.definitions import server_of
from shoal.features.connectors.outputs.http_session import HttpSession
from shoal.features.connectors.outputs.ledger import Ledger
from shoal.features.connectors.outputs.target import BrokeOff, Origin, Outage, Refused, Suspect, WrongSetup
from shoal.model.event_copies import Received, encode_copies
from shoal.model.receipts import PROGRESS, RECEIPTS, Progress, encode_progress, parse_receipts
from shoal.model.sites.reports import SITE, Standing, Tally, encode_report
from shoal.outbound.attempt import verifying_context
from shoal.system.tls import client_context
from shoal.types import JSON, Event

RESPONSE_BYTES: Final = 4 * 1024 * 1024
DENIED_STREAMS: Final = 1_000
PLAIN_BYTES: Final = 256
"""Compression would save nothing on a body of this size."""
INLINE_EVENTS: Final = 16
INLINE_EVENT_BYTES: Final = 1_024

_NOT_SHOAL: Final = "the server does not respond like a shoal node: check the scheme, the host and the port"
_NO_PLACEHOLDERS: Final = (
    "the event was lost to damage. The target cannot hold a placeholder, and has stored an ordinary event of the type "
    "$lost instead. To dismiss this, give up the parked events (`shoal output skip`)"
)


class OtherShoal:
    """An output that sends compressed batches to another shoal node, whose `/copies` route skips duplicate ids."""

    def __init__(self, url: str, origin: Origin) -> None:
        server = server_of(url, "output")
        parts = urlsplit(url)
        options = dict(parse_qsl(parts.query, keep_blank_values=True))
        self._ca_file = options.pop("ca", None)
        store = unquote(parts.path).strip("/") or "main"
        token = server.password or server.user
        if options or not re.fullmatch(r"[\w-][\w.-]*", store):
            raise ValueError(
                "the URL must have the form shoal+https://TOKEN@HOST:PORT, and optionally /STORE and ?ca=FILE"
            )
        if self._ca_file is not None and not (self._ca_file and server.tls):
            raise ValueError("ca= needs shoal+https:// and the path of a certificate file on the node")
        if not re.fullmatch(r"[!-~]*", token):
            raise ValueError("the token must be the text that `shoal tokens create` printed")
        host = f"[{server.host}]" if ":" in server.host else server.host
        self._node_url = f"http{'s' * server.tls}://{host}:{server.port}"
        self._url = f"{self._node_url}/v1/stores/{quote(store)}/copies"
        self._headers = {"Content-Type": JSON}
        self._access = {"Accept-Encoding": "identity"}
        if token:
            self._access["Authorization"] = f"Bearer {token}"
        self._origin = origin
        self._denied: dict[str, str] = {}
        """Maps the streams that the token may not write to the target's reason."""
        self._session: HttpSession | None = None
        self.ledger: Ledger | None = None
        self.first_receipts: Mapping[str, Progress] = {}
        self.last_receipt: Mapping[str, Progress] = {}
        self._given: Mapping[str, Progress] = {}
        """The receipts that the target has saved on this connection."""
        self._report = origin.report
        self.standing: Standing | None = None
        self.tally: Tally | None = None
        self.skipped = 0

    async def connect(self) -> str:
        """Send an empty batch, and return the target store's history id, which changes when a backup is restored."""
        tls = await asyncio.to_thread(self._tls) if self._url.startswith("https:") else None
        self._session = HttpSession(tls, RESPONSE_BYTES, decompress=False)
        await self._require_release()
        received, history, self.first_receipts = await self._post(
            [], {RECEIPTS: ",".join(self._origin.receipt_ids)}
        )
        if history == self._origin.history:
            raise WrongSetup("the target is the output's own store: name another node or store")
        # Send the target store's history id with every batch. Restoring that store from a backup changes the id, and
        # the store then refuses the batches.
        self._headers[HISTORY] = history
        self.standing = received.site
        if self._report is not None and self.standing is not None:
            self._report = replace(self._report, continues=True, follows=self.standing.run)
        return history

    async def _require_release(self) -> None:
        _, raw = await self._request("GET", f"{self._node_url}/v1/cluster", {})
        try:
            with suppress(ValueError):  # The first batch meets the same refusal or server, and explains it.
                msgspec.json.decode(raw, type=NodeView).require_release(self._node_url)
        except OutdatedNode as error:
            raise WrongSetup(error.detail) from None

    def _tls(self) -> ssl.SSLContext:
        try:
            return client_context(cafile=self._ca_file) if self._ca_file else verifying_context()
        except OSError:
            raise WrongSetup("ca= must name a PEM certificate that every member can read") from None

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Send the events to the other store. Return the reason for each refused event, keyed by its position.

        A placeholder is sent, but counts as refused, because the other store does not treat it as a gap.
        """
        # A token's streams never change, so a long backlog of forbidden streams needs no request for each event.
        denied = {each.position: why for each in events if (why := self._denied.get(each.stream_id))}
        if denied and len(denied) == len(events):
            raise Suspect(denied[events[0].position], denied)
        claim = (
            self._claim(ledger.sender, Progress(ledger.round, events[-1].position))
            if (ledger := self.ledger)
            else {}
        )
        try:
            received, _, saved = await self._post(events, claim)
            refused = received.refused
            self.skipped += received.skipped
            self.last_receipt = saved or self.last_receipt
            self._given = {**self._given, **saved}
        except Suspect as error:
            # `Suspect` means that the token lacks a stream. The batch is halved until a single event shows which.
            if len(events) == 1 and len(self._denied) < DENIED_STREAMS:
                self._denied[events[0].stream_id] = str(error)
            raise
        return {
            event.position: refused.get(place, _NO_PLACEHOLDERS)
            for place, event in enumerate(events)
            if place in refused or event.lost
        }

    async def confirm(self, sender: str, progress: Progress) -> Mapping[str, Progress]:
        """Send an empty batch that asks for a receipt. A store that was restored meanwhile refuses it."""
        _, _, saved = await self._post([], self._claim(sender, progress))
        self._given = {**self._given, **saved}
        if self._report is not None and self.tally is not None:
            self._report = replace(self._report, follows=self._report.run)
        return saved

    def _claim(self, sender: str, at: Progress) -> dict[str, str]:
        """Return the headers that ask for a receipt, on condition that the target is not behind its known receipts."""
        given = self._given or self.first_receipts
        return {PROGRESS: encode_progress({sender: at}), RECEIPTS: encode_progress(given)}

    async def _post(
        self, events: Sequence[Event], headers: dict[str, str]
    ) -> tuple[Received, str, dict[str, Progress]]:
        """Post a batch. Return the response, the target's history, and its receipts."""
        # Handing over to a thread costs more than encoding a few small events.
        is_small = len(events) <= INLINE_EVENTS and all(
            len(each.data_raw) + len(each.metadata_raw or b"") <= INLINE_EVENT_BYTES for each in events
        )
        body, encoding = _body_of(events) if is_small else await asyncio.to_thread(_body_of, events)
        headers = headers | encoding
        if self._report is not None:
            headers = headers | {SITE: encode_report(replace(self._report, tally=self.tally))}
        response, raw = await self._request("POST", self._url, self._headers | headers, body)
        if response.status != HTTPStatus.OK:
            failure = _failure(
                response.status, raw, from_shoal=response.content_type.endswith("problem+json")
            )
            # An empty batch has no event to blame, and a shoal node would have accepted it.
            raise (
                WrongSetup(f"{_NOT_SHOAL} ({failure})")
                if isinstance(failure, Refused) and not events
                else failure
            )
        receipts = parse_receipts(response.headers.get(RECEIPTS, ""))
        try:
            return msgspec.json.decode(raw, type=Received), response.headers[HISTORY], receipts
        except (ValueError, KeyError):
            raise WrongSetup(_NOT_SHOAL) from None

    async def _request(
        self, method: str, url: str, headers: dict[str, str], body: bytes | None = None
    ) -> tuple[aiohttp.ClientResponse, bytes]:
        if self._session is None:
            raise RuntimeError("the target is not connected")
        try:
            return await self._session.request(method, url, self._access | headers, body)
        except aiohttp.ClientConnectorCertificateError as error:
            reason = str(getattr(error.certificate_error, "verify_message", "")).rstrip(".")
            raise WrongSetup(
                f"the target's certificate is not trusted ({reason}): check the host name and the board's date, or add "
                "?ca=FILE to the URL for a private authority"
            ) from None
        except aiohttp.ClientConnectorError as error:
            raise error.os_error from None
        except aiohttp.ClientResponseError:
            raise WrongSetup(_NOT_SHOAL) from None
        except aiohttp.ClientError:
            advice = "" if HISTORY in self._headers else ": if that persists, check the scheme"
            raise BrokeOff(f"the target closed the connection{advice}") from None

    async def close(self) -> None:
        """Close the connection."""
        if self._session is not None:
            await self._session.close()


def _body_of(events: Sequence[Event]) -> tuple[bytes, dict[str, str]]:
    """Return the body of a request, and the header that says how it is compressed."""
    if len(body := encode_copies(events)) <= PLAIN_BYTES:
        return body, {}
    return gzip.compress(body, compresslevel=3), {"Content-Encoding": "gzip"}


def _failure(status: int, body: bytes, *, from_shoal: bool) -> Exception:
    """Return the exception for an error response.

    `Refused` makes the output park events, so it is returned only if the error is about the batch's content.
    """
    error = error_of(status, body)
    # Unless the body is one of shoal's errors, `error.detail` quotes its beginning, which may end inside a secret.
    detail = (
        error.detail if from_shoal and b'"code"' in body else f"a server or proxy responded with {status}"
    )
    if error.facts.get("reason") == "plain-http":
        return WrongSetup(
            "the target serves HTTPS: check the scheme, which must be shoal+https, and use a new token"
        )
    if isinstance(error, Unauthorized | Forbidden):
        text = f"the target refused the token ({detail}): set the output again with a token that may append"
        by_stream = from_shoal and isinstance(error, Forbidden)
        return (
            Suspect(f"{text}, or with a prefix (--prefix) that fits its streams")
            if by_stream
            else WrongSetup(text)
        )
    is_temporary = status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in {408, 409, 429}
    if (is_temporary or isinstance(error, OtherHistory)) and not isinstance(error, AlreadyExists):
        # The target, or a proxy, gives up on a request that takes too long. All else is no matter of the batch's size.
        is_late = status == HTTPStatus.REQUEST_TIMEOUT or (not from_shoal and status in {502, 504})
        return (BrokeOff if is_late else Outage)(f"the target is unavailable: {detail}")
    # A JSON pointer blames the body. Any other pointer names something else, such as a parameter.
    if isinstance(error, InvalidRequest) and error.pointer[:1] in {"", "/"}:
        return Refused(detail)
    if not from_shoal:
        return WrongSetup(f"{_NOT_SHOAL} (status {status})")
    what = "refuses this store" if isinstance(error, AlreadyExists) else "must be reconfigured"
    return WrongSetup(f"the receiving shoal node {what}: {detail}")
