"""Finds the other boards of the cluster, by asking one of them from time to time while the client is used."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import urlsplit

import msgspec

from shoal.base.address import is_loopback
from shoal.client.node_selection import Board, NodePool
from shoal.errors import NotFound, ShoalError

REFRESH_MS = 30_000
"""After how long the list of members is requested again."""
AGAIN_MS = 1_000
"""The shortest time between two such requests, even if boards fail."""


class _Member(msgspec.Struct):
    id: str
    url: str = ""
    role: str = ""
    alive: bool = True


class _Cluster(msgspec.Struct):
    """The part of `GET /v1/cluster` that a client needs."""

    members: list[_Member]
    node_id: str = ""
    leader: str | None = None
    removed: bool = False


class MemberDiscovery:
    """Keeps `boards` up to date with the members of the cluster.

    A call of the client may start a request for the members in the background. An idle client sends nothing.
    """

    def __init__(
        self,
        boards: NodePool,
        ask: Callable[[Board], Awaitable[bytes]],
        now_ms: Callable[[], int],
        *,
        tls: bool,
    ) -> None:
        self._boards = boards
        self._ask = ask
        self._now_ms = now_ms
        self._tls = tls
        self._due_ms = self._allowed_ms = now_ms()
        self._asking: asyncio.Task[None] | None = None
        self._closed = False

    def doubted(self) -> None:
        """Request the members again soon, because a board failed."""
        self._due_ms = min(self._due_ms, self._allowed_ms)
        self.freshen()

    def freshen(self) -> None:
        """Request the members if the last answer is too old and no request is in progress."""
        now_ms = self._now_ms()
        if self._closed or now_ms < self._due_ms or (self._asking is not None and not self._asking.done()):
            return
        self._due_ms, self._allowed_ms = now_ms + REFRESH_MS, now_ms + AGAIN_MS
        self._asking = asyncio.create_task(self._learn(), name="members")

    async def wait_for_answer(self) -> None:
        """Wait for the request in progress, if there is one."""
        if self._asking is not None:
            await asyncio.wait([self._asking])

    async def close(self) -> None:
        """Cancel the request in progress, and send no more."""
        self._closed = True
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait([self._asking])

    async def _learn(self) -> None:
        """Ask one board after the other until one answers with its cluster.

        A board that answers with NotFound is in no cluster. If all fail, a later request tries again.
        """
        for board in self._boards.likeliest(self._now_ms()):
            try:
                if self._take(board, await self._ask(board)):
                    return
            except NotFound:
                return
            except (ShoalError, msgspec.MsgspecError, UnicodeDecodeError):
                continue

    def _take(self, board: Board, answer: bytes) -> bool:
        """Use an answer. Returns False if the board was removed from the cluster, since its list may be old then."""
        cluster = msgspec.json.decode(answer, type=_Cluster)
        self._boards.answered(board)
        board.node_id = cluster.node_id or board.node_id
        if cluster.removed or all(member.id != board.node_id for member in cluster.members):
            return False
        # A witness has no events to read, and boards that are down are added when they are back.
        urls = {member.id: member.url.rstrip("/") for member in cluster.members if _serves(member)}
        usable = {
            node_id: url for node_id, url in urls.items() if leads_on(url, board.url) and self._as_safe(url)
        }
        self._boards.learn(usable, cluster.leader)
        return True

    def _as_safe(self, url: str) -> bool:
        """Whether the token may be sent there: not over plain HTTP if all given URLs use HTTPS."""
        return not self._tls or url.startswith("https:")


def _serves(member: _Member) -> bool:
    return member.role != "witness" and member.alive


def is_base(url: str) -> bool:
    """Whether `url` can be the URL of a board."""
    try:
        parts = urlsplit(url)
        good = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        return False
    return bool(good) and not parts.query and not parts.fragment and parts.username is None


def leads_on(url: str, told_by: str) -> bool:
    """Whether this client can use the `url` of a member, which the board at `told_by` has sent.

    A member that listens only on its own machine has a URL with 127.0.0.1, which is a different machine for us unless
    `told_by` is on this machine too.
    """
    if not is_base(url):
        return False
    return is_loopback(urlsplit(told_by).hostname or "") or not is_loopback(urlsplit(url).hostname or "")


def all_tls(urls: Sequence[str]) -> bool:
    """Whether all URLs use HTTPS."""
    return all(urlsplit(url).scheme == "https" for url in urls)
