"""Sends events to InfluxDB 1 or 2. Sending a point twice is harmless, because InfluxDB overwrites it."""

from __future__ import annotations

import asyncio
import gzip
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote, urlsplit

import aiohttp
import msgspec
from yarl import URL

from shoal.base.text import escape_controls
from shoal.features.connectors.definitions import server_of
from shoal.features.connectors.outputs.influxdb_points import to_lines
from shoal.features.connectors.outputs.target import Outage, Refused, WrongSetup, url_options
from shoal.outbound.attempt import RESPONSE_BYTES, verifying_context
from shoal.types import Event

_FORMS: Final = (
    "write influxdb://USER:PASSWORD@HOST/DATABASE for InfluxDB 1, "
    "or influxdb://TOKEN@HOST?org=ORGANISATION&bucket=BUCKET for InfluxDB 2"
)
_POINT_ERRORS: Final = re.compile(r"partial write|unable to parse|field type conflict|max key length")
_TOO_OLD: Final = re.compile(r"partial write: points beyond retention policy dropped=(\d+)$")
_CONFLICT: Final = re.compile(r'input field "(.*?)" on measurement "(.*?)" is type (\w+), already exists')
_MAX_CONFLICTS: Final = 16
"""The maximum number of field type conflicts that are resolved within one batch.

Each conflict costs another request. A batch with more conflicts is split in half to avoid a timeout.
"""
_REMEDIES: Final = {
    401: "correct the user and the password, or the token, in the URL",
    403: "allow the user or the token to write to this database or bucket",
    404: "create the database or bucket, or correct the URL; InfluxDB 1 takes a database instead of org and bucket",
}


class _Problem(msgspec.Struct):
    """The body of an error. InfluxDB 1 sets `error`, and InfluxDB 2 sets `message`."""

    error: str = ""
    message: str = ""


class Influxdb:
    """Posts each batch of events as compressed line protocol. The constructor raises ValueError for a wrong URL."""

    _session: aiohttp.ClientSession | None = None

    def __init__(self, url: str) -> None:
        server, query = server_of(url, "output"), url_options(url, ("db", "rp", "org", "bucket"))
        self._headers = {"Content-Type": "text/plain", "Content-Encoding": "gzip", "User-Agent": "shoal"}
        name = "bucket" if "org" in query else "db"
        if (path := unquote(urlsplit(url).path.strip("/"))) and query.setdefault(name, path) != path:
            raise ValueError(_FORMS)
        if query.keys() == {"org", "bucket"}:
            route, authorization = "/api/v2/write", f"Token {server.password or server.user}"
        elif query.keys() - {"rp"} == {"db"}:
            # The v1 API expects a token as the password. In a URL such as TOKEN@HOST, the token is parsed as the user.
            login = f"{server.user}:{server.password or server.user}"
            route, authorization = "/write", f"Basic {b64encode(login.encode()).decode()}"
        else:
            raise ValueError(_FORMS)
        if not authorization.isprintable():
            raise ValueError("the token must not contain control characters")
        if server.user or server.password:
            self._headers["Authorization"] = authorization
        scheme = "https" if server.tls else "http"
        self._url = URL.build(scheme=scheme, host=server.host, port=server.port, path=route, query=query)

    async def connect(self) -> str:
        """Check the credentials and the database name by sending an empty write. Return the database's URL."""
        tls = await asyncio.to_thread(verifying_context) if self._url.scheme == "https" else True
        # A real cookie jar would log the text of a malformed cookie.
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls),
            headers=self._headers,
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        status, message = await self._post(_compress(()))
        # InfluxDB 2 may reject the empty write with the message "requires points", which counts as success.
        if status != HTTPStatus.NO_CONTENT and "requires points" not in message:
            failure = failure_of(status, message)
            raise WrongSetup(f"{failure}; check the URL") if isinstance(failure, Refused) else failure
        return str(self._url)

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        """Write a point for each event.

        If InfluxDB already has a field with a different type, the field is renamed and the batch is sent again.
        """
        conflicts: set[tuple[str, ...]] = set()
        while True:
            lines, refused = await asyncio.to_thread(to_lines, events, conflicts)
            if not lines:
                return refused
            status, message = await self._post(await asyncio.to_thread(_compress, lines.values()))
            if status == HTTPStatus.NO_CONTENT:
                return refused
            found = set(_CONFLICT.findall(message.replace("\\", "")))
            if found <= conflicts or (len(conflicts) >= _MAX_CONFLICTS and len(lines) > 1):
                break
            conflicts |= found
        # If InfluxDB rejects every point as too old, report all the events as refused. This is common when a store's
        # old events are first sent. Raising `Refused` would make the caller split the batch repeatedly, at two requests
        # per event.
        if (too_old := _TOO_OLD.search(message)) and too_old[1] == str(len(lines)):
            return refused | dict.fromkeys(
                lines, "the event is older than InfluxDB's retention policy allows"
            )
        raise failure_of(status, message)

    async def _post(self, body: bytes) -> tuple[int, str]:
        """Return the response's status, and its message if it is an error from InfluxDB."""
        if self._session is None:
            raise Outage("not connected to InfluxDB")
        try:
            async with self._session.post(self._url, data=body, allow_redirects=False) as response:
                try:
                    text = await response.content.readexactly(RESPONSE_BYTES)
                except asyncio.IncompleteReadError as end:
                    text = end.partial
        except aiohttp.ClientConnectorCertificateError as error:
            raise error.certificate_error from None
        except aiohttp.ClientConnectorError as error:
            raise error.os_error from None
        except aiohttp.ClientError:
            raise Outage(
                "InfluxDB sent no valid response; if this repeats, check the scheme and the port"
            ) from None
        try:
            problem = msgspec.json.decode(text, type=_Problem)
        except ValueError:
            # The body is not valid JSON: it may be a proxy's HTML page, or a long error that was truncated. Return only
            # a known error phrase from the body.
            known = _POINT_ERRORS.search(text.decode(errors="replace"))
            return response.status, known[0] if known else ""
        return response.status, problem.message or problem.error

    async def close(self) -> None:
        """Close the connection."""
        if self._session is not None:
            await self._session.close()


def _compress(lines: Iterable[str]) -> bytes:
    return gzip.compress("".join(lines).encode(), compresslevel=3, mtime=0)


def failure_of(status: int, message: str) -> Outage | Refused | WrongSetup:
    """Return the exception for an InfluxDB response whose status is not 204.

    `Refused` causes the connector to park the events. It is therefore returned only if InfluxDB clearly rejected their
    size or content.
    """
    reason = f"InfluxDB responded with {status}" + (f": {escape_controls(message)}" if message else "")
    # Some releases of InfluxDB 2 report a partial write with the status 500.
    if status in {413, 422} or (status in {400, 500} and _POINT_ERRORS.search(message)):
        return Refused(reason)
    if "retention policy not found" in message:
        return WrongSetup(f"{reason}; create the retention policy, or correct rp in the URL")
    if status in {408, 429} or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return Outage(reason)
    return WrongSetup(
        f"{reason}; {_REMEDIES.get(status, 'check the scheme, the host and the port in the URL')}"
    )
