"""`shoal.connect`: a store on one or several boards, used like an embedded one."""

from __future__ import annotations

import asyncio
import os
import random as chance
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self
from urllib.parse import quote

from shoal.base.clock import Clock, SystemClock
from shoal.base.decimals import exact_value
from shoal.base.ids import EventIds
from shoal.base.tagged import read_tag
from shoal.client import wire
from shoal.client.environment import token_of, urls_of
from shoal.client.http_request import HttpExchange, trusting
from shoal.client.members import is_base
from shoal.client.retention import RemoteRetention
from shoal.client.retry import RetryPolicy
from shoal.client.selections import BOUNDLESS, stream_path, whole
from shoal.client.snapshots import RemoteSnapshots
from shoal.client.streams import RemoteStreams
from shoal.client.subscriptions import RemoteSubscriptions
from shoal.client.transport import HttpTransport, Options, Request, nobody_listens
from shoal.errors import ConfigError, InvalidRequest, ShoalError
from shoal.model.machine.payload import check_stream_id
from shoal.model.time.timestamps import as_sent, moment
from shoal.security.tokens import check_sendable
from shoal.store.api import Retention, Snapshots, Store, Streams, Subscriptions, documented_by
from shoal.store.streams.aggregation import Folder, Folding
from shoal.types import AggregateResult, Consistency, Moment, decode_payload

if TYPE_CHECKING:
    import ssl

    from shoal.client.alarms import RemoteAlarms


@documented_by(Store)
class RemoteStore:
    """A store on other boards. Implements `shoal.store.api.Store`. Use it with `async with`, or call `close`."""

    def __init__(self, name: str, transport: HttpTransport, ids: EventIds) -> None:
        self.name = name
        self.streams: Streams = RemoteStreams(transport, ids)
        self.snapshots: Snapshots = RemoteSnapshots(transport)
        self.subscriptions: Subscriptions = RemoteSubscriptions(transport, name)
        self.retention: Retention = RemoteRetention(transport)
        self._transport = transport

    @property
    def history(self) -> str:
        return self._transport.history

    @property
    def alarms(self) -> RemoteAlarms:
        """The store's alarms. An embedded store has none, because only shoald judges them."""
        from shoal.client.alarms import RemoteAlarms

        return RemoteAlarms(self._transport)

    async def aggregate(
        self,
        stream_id: str,
        *,
        finalize: bool = True,
        fold: Literal["left", "right"] = "left",
        at: int | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        exact: bool = False,
    ) -> AggregateResult:
        check_stream_id(stream_id, BOUNDLESS)
        params = {"finalize": "true" if finalize else "false", "fold": fold}
        if at is not None:
            params["at"] = str(whole(at, "at"))
        newer = {"exact": "true" if exact else "false"}
        if until is not None:
            newer["until"] = str(as_sent(moment(until, "until")))
        request = partial(Request, "GET", f"{stream_path(stream_id)}/aggregate", consistency=consistency)
        try:
            reply = await self._transport.call(request(params=params | newer))
        except InvalidRequest as error:
            if error.facts.get("pointer") != "exact":
                raise
            # Nodes of feature levels 1 and 2 know neither parameter, and always add as floats.
            if exact or until is not None:
                folder = Folder(
                    self.streams, Folding(stream_id, finalize, fold, at, until, exact), consistency
                )
                return await folder.result(partial(folder.snapshot_among, self.snapshots))
            reply = await self._transport.call(request(params=params))
        folded = wire.decode(reply.body, wire.FoldedAnswer)
        state: dict[str, Any] = (exact_value if exact else decode_payload)(bytes(folded.state), None)
        if not finalize:
            state = {key: read_tag(value) for key, value in state.items()}
        return AggregateResult(folded.version, state)

    async def ask(self, method: str, path: str) -> dict[str, Any]:
        """The answer to a request about the board itself that changes nothing, such as `GET /v1/health`.

        Raises ShoalError.
        """
        reply = await self._transport.call(Request(method, path, of_node=True))
        return wire.decode(reply.body, dict[str, Any])

    async def close(self) -> None:
        """Close all connections. Tails end with ShuttingDown."""
        await self._transport.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()


def connect(
    *urls: str,
    store: str | None = None,
    token: str | None = None,
    tls: ssl.SSLContext | None = None,
    ca_file: str | Path | None = None,
    timeout_ms: int = 5_000,
    attempt_ms: int = 750,
    connect_timeout_ms: int = 1_000,
    heartbeat_timeout_ms: int = 45_000,
    retry: RetryPolicy = RetryPolicy(),  # noqa: B008 - a frozen value
    clock: Clock | None = None,
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    random: Callable[[], float] = chance.random,
    on_tail: Callable[[ShoalError | None], None] = nobody_listens,
) -> RemoteStore:
    """Use the store `store` on the boards at `urls`. Nothing is sent before the first call. Raises ConfigError.

    Without `urls`, the environment is used as by the command line: SHOAL_URL, and unless an argument replaces them,
    SHOAL_TOKEN or SHOAL_TOKEN_FILE, SHOAL_CA_FILE and SHOAL_STORE. With `urls` it is ignored, so that its token never
    goes to another address. The default store is `main`.

    The client also finds the other members of their cluster. It reads from each board in turn, and sends writes to the
    leader if it is known.

    - `timeout_ms`: the longest time for a call, including retries. If a board has not answered after `attempt_ms`,
      another one is asked as well. A write that may or may not have been applied raises OutcomeUnknown.
    - `heartbeat_timeout_ms`: a tail that receives nothing for this long connects again.
    - `on_tail`: called with the error when a tail loses its connection, and with None when it has one again.
    - `ca_file`: the certificates by which `https` is checked, such as the `ca.pem` of the cluster. Instead, `tls` takes
      a whole TLS context. Without both, the certificates of the system are used.
    """
    if not urls:
        urls = urls_of(os.environ)
        token = token_of(os.environ) if token is None else token
        store = (os.environ.get("SHOAL_STORE") or None) if store is None else store
        if tls is None and ca_file is None:
            ca_file = os.environ.get("SHOAL_CA_FILE") or None
    store = "main" if store is None else store
    if token:
        check_sendable(token)
    if ca_file is not None:
        if tls is not None:
            raise ConfigError("ca_file", "leave it out, or tls: both say what https is checked by")
        tls = trusting(Path(ca_file))
    clock = clock or SystemClock()
    options = Options(
        timeout_ms=timeout_ms,
        attempt_ms=attempt_ms,
        connect_timeout_ms=connect_timeout_ms,
        heartbeat_timeout_ms=heartbeat_timeout_ms,
        retry=retry,
        clock=clock,
        sleep=sleep,
        random=random,
        on_tail=on_tail,
    )
    path = f"/v1/stores/{quote(store, safe='')}"
    transport = HttpTransport([_base(url) for url in urls], path, HttpExchange(token, tls), options)
    return RemoteStore(store, transport, EventIds(now_ms=lambda: clock.wall().epoch_us // 1000))


def _base(url: str) -> str:
    if not is_base(url):
        raise ConfigError("urls", f"{url!r} is not a board's address, such as http://board-1:4589")
    return url.rstrip("/")
