"""The requests of `shoal cluster` and `shoal doctor`: each board's view, and changes through the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar
from urllib.parse import quote

import msgspec

from shoal.client.http_request import HttpExchange, Outgoing, Reply, trusting
from shoal.client.members import all_tls, is_node_url, is_usable_url
from shoal.errors import ConfigError, InternalError, NoLeader, NotFound, ShoalError, Unavailable, Unreachable
from shoal.security.tokens import check_sendable
from shoal_host.admin.device_client import DeviceClient
from shoal_host.arguments.options import Target

ANSWER_MS: Final = 3_000
CHANGE_MS: Final = 20_000
"""A change of members waits for a quorum, and an addition for the board to be met."""
CONNECT_MS: Final = 1_000
SILENCE_MS: Final = 60_000
"""After which a long answer counts as broken off."""
AGAIN_S: Final = 0.5
TRIES: Final = 20

View = dict[str, Any]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Asked:
    """A board with its answer to `GET /v1/cluster`, or the error in its place."""

    url: str
    view: View | None = None
    error: ShoalError | None = None


class ClusterClient:
    """The boards of a target."""

    def __init__(self, target: Target, exchange: HttpExchange) -> None:
        self.urls = tuple(_base(url) for url in target.urls)
        self._exchange = exchange
        self._tls = all_tls(self.urls)

    def device(self, url: str) -> DeviceClient:
        """The client of one board's agent."""
        return DeviceClient(url, self._exchange)

    async def get(self, url: str, path: str) -> Reply:
        """An answer of one board. Raises ShoalError."""
        return await self._exchange.send(url, Outgoing("GET", path), ANSWER_MS, CONNECT_MS)

    async def view(self, url: str) -> View:
        """The cluster as one board sees it. Raises ShoalError."""
        try:
            reply = await self.get(url, "/v1/cluster")
        except NotFound as error:
            raise NotFound(f"{url} knows no cluster: it is of an older release") from error
        try:
            return msgspec.json.decode(reply.body, type=dict[str, Any])
        except msgspec.MsgspecError as error:
            raise InternalError(
                f"{url} answers with something else than a cluster: is it a board?"
            ) from error

    @asynccontextmanager
    async def download(self, path: str, params: Mapping[str, str]) -> AsyncIterator[AsyncIterator[bytes]]:
        """The pieces of a long answer of the first board that gives one. Raises the last board's ShoalError."""
        outgoing, headers = Outgoing("GET", path, params), {"Accept": "*/*"}
        async with AsyncExitStack() as stack:
            for url in self.urls:
                answer = self._exchange.stream(url, outgoing, headers, CONNECT_MS, SILENCE_MS)
                try:
                    response = await stack.enter_async_context(answer)
                    break
                except Unavailable:
                    if url == self.urls[-1]:
                        raise
            yield response.content.iter_any()

    async def ask_all(self) -> list[Asked]:
        """Ask the given boards, then all other members that they know."""
        asked = list(await asyncio.gather(*(self._ask(url) for url in self.urls)))
        known = {each.view["node_id"] for each in asked if each.view is not None}
        others: dict[str, str] = {}
        for each in asked:
            for member in [] if each.view is None else each.view["members"]:
                url = member["url"].rstrip("/")
                new = member["id"] not in known and url not in self.urls
                if new and is_usable_url(url, each.url) and self._as_safe(url):
                    others.setdefault(url, member["id"])
        return asked + list(await asyncio.gather(*(self._ask(url) for url in others)))

    async def _ask(self, url: str) -> Asked:
        try:
            return Asked(url, await self.view(url))
        except ShoalError as error:
            return Asked(url, error=error)

    def _as_safe(self, url: str) -> bool:
        """A token that was given for TLS is not sent in the clear because a board says so."""
        return not self._tls or url.startswith("https:")

    async def change(self, what: str, body: dict[str, Any], done: Callable[[View], bool]) -> View:
        """Have the leader change the cluster; where nobody says whether it did, `done` tells it from a view.

        That is usual for a leader that goes. Raises ShoalError.
        """
        outgoing = Outgoing("POST", f"/v1/cluster/{what}", body=msgspec.json.encode(body))
        try:
            return msgspec.json.decode(await self.by_leader(outgoing), type=dict[str, Any])
        except Unavailable as error:
            if error.outcome != "unknown":
                raise
            for _ in range(TRIES):
                found = [each.view for each in await self.ask_all() if each.view is not None]
                leading = [view for view in found if view["role"] == "leader" and done(view)]
                if leading:
                    return leading[0]
                await asyncio.sleep(AGAIN_S)
            raise

    async def feature_level(self) -> dict[str, Any]:
        """Which feature level is in force, and what the latest one changes. Raises ShoalError."""
        try:
            level = await self.by_leader(Outgoing("GET", "/v1/cluster/level"))
        except NotFound as error:
            raise Unavailable(
                "the board that leads runs an earlier release, which knows no feature levels: update every board, then "
                "confirm"
            ) from error
        return msgspec.json.decode(level, type=dict[str, Any])

    async def confirm(self, level: int) -> dict[str, Any]:
        """Put a feature level in force; safe to repeat. Raises ShoalError."""
        outgoing = Outgoing("POST", "/v1/cluster/confirm", body=msgspec.json.encode({"level": level}))
        return msgspec.json.decode(await self.by_leader(outgoing), type=dict[str, Any])

    async def by_leader(self, outgoing: Outgoing) -> bytes:
        """Send a request to the leader through any board, retrying temporary refusals. Raises ShoalError."""
        urls = list(self.urls)
        last: ShoalError | None = None
        for _ in range(TRIES):
            try:
                return (await self._exchange.send(urls[0], outgoing, CHANGE_MS, CONNECT_MS)).body
            except Unavailable as error:
                if not _may_try_again(error, alone=len(urls) == 1):
                    raise
                last = error
            urls = [*urls[1:], urls[0]]
            await asyncio.sleep(AGAIN_S)
        assert last is not None  # noqa: S101 - all tries have failed
        raise last

    async def time(self, url: str) -> View:
        """What time it is on each board, as one board knows. Raises ShoalError."""
        return msgspec.json.decode((await self.get(url, "/v1/cluster/time")).body, type=dict[str, Any])

    async def corrections(self, store: str) -> list[dict[str, Any]]:
        """The corrections of a store's event times. Raises ShoalError."""
        body = await self.by_leader(Outgoing("GET", _corrections(store)))
        found: list[dict[str, Any]] = msgspec.json.decode(body)["corrections"]
        return found

    async def correct(self, store: str, correction: dict[str, Any]) -> dict[str, Any]:
        """Correct the time of a stretch of events; with an `id`, which makes it safe to repeat. Raises ShoalError."""
        outgoing = Outgoing("POST", _corrections(store), body=msgspec.json.encode(correction))
        return msgspec.json.decode(await self.by_leader(outgoing), type=dict[str, Any])

    async def take_back(self, store: str, correction_id: str) -> None:
        """Undo a correction. It is no error if it does not exist. Raises ShoalError."""
        await self.by_leader(Outgoing("DELETE", f"{_corrections(store)}/{quote(correction_id, safe='')}"))

    async def post(self, url: str, what: str, body: dict[str, Any]) -> View:
        """Send a POST request to one board. Raises ShoalError."""
        outgoing = Outgoing("POST", f"/v1/cluster/{what}", body=msgspec.json.encode(body))
        reply = await self._exchange.send(url, outgoing, CHANGE_MS, CONNECT_MS)
        return msgspec.json.decode(reply.body, type=dict[str, Any])


def _corrections(store: str) -> str:
    return f"/v1/stores/{quote(store, safe='')}/corrections"


def _may_try_again(error: ShoalError, *, alone: bool) -> bool:
    """Whether the request was not applied and may succeed later or at another board."""
    if isinstance(error, Unreachable):
        return error.outcome == "not-applied" and not alone
    return isinstance(error, NoLeader) or type(error) is Unavailable


@asynccontextmanager
async def boards_of(target: Target) -> AsyncIterator[ClusterClient]:
    """The boards at the target's urls. Raises ConfigError."""
    if target.token:
        check_sendable(target.token)
    exchange = HttpExchange(target.token, None if target.ca_file is None else trusting(target.ca_file))
    try:
        yield ClusterClient(target, exchange)
    finally:
        await exchange.close()


def with_boards(target: Target, use: Callable[[ClusterClient], Awaitable[T]]) -> T:
    """Connect to the boards at the target's URLs and call `use` with them. Raises ShoalError."""

    async def run() -> T:
        async with boards_of(target) as boards:
            return await use(boards)

    return asyncio.run(run())


def views(asked: Sequence[Asked]) -> list[View]:
    """The views of the boards that answered. Raises the first error if none did."""
    found = [each.view for each in asked if each.view is not None]
    if not found:
        raise next(each.error for each in asked if each.error is not None)
    return found


def _base(url: str) -> str:
    if not is_node_url(url):
        raise ConfigError("--url", f"{url!r} is not a board's address, such as http://board-1:4589")
    return url.rstrip("/")
