"""Discovers the other nodes of the cluster by requesting the member list periodically while the client is in use."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import urlsplit

import msgspec

from shoal.base.address import is_loopback
from shoal.client.node_selection import Endpoint, NodePool
from shoal.errors import NotFound, ShoalError

REFRESH_MS = 30_000
"""The interval between two requests for the member list."""
MIN_REFRESH_MS = 1_000
"""The minimum time between two requests for the member list, even when node failures trigger early requests."""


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
    """Keeps `nodes` up to date with the cluster's members.

    The member list is refreshed only while the application makes requests, so an idle client sends nothing.
    """

    def __init__(
        self,
        nodes: NodePool,
        fetch: Callable[[Endpoint], Awaitable[bytes]],
        now_ms: Callable[[], int],
        *,
        tls: bool,
    ) -> None:
        self._nodes = nodes
        self._fetch = fetch
        self._now_ms = now_ms
        self._tls = tls
        self._due_ms = self._allowed_ms = now_ms()
        self._refreshing: asyncio.Task[None] | None = None
        self._closed = False

    def refresh_soon(self) -> None:
        """Refresh the member list as soon as `MIN_REFRESH_MS` allows. Called when a node has failed."""
        self._due_ms = min(self._due_ms, self._allowed_ms)
        self.refresh_if_due()

    def refresh_if_due(self) -> None:
        """Request the member list in the background if a refresh is due and none is in flight."""
        now_ms = self._now_ms()
        if (
            self._closed
            or now_ms < self._due_ms
            or (self._refreshing is not None and not self._refreshing.done())
        ):
            return
        self._due_ms, self._allowed_ms = now_ms + REFRESH_MS, now_ms + MIN_REFRESH_MS
        self._refreshing = asyncio.create_task(self._refresh(), name="members")

    async def wait_for_refresh(self) -> None:
        """Wait for the member list request that is in flight, if any."""
        if self._refreshing is not None:
            await asyncio.wait([self._refreshing])

    async def close(self) -> None:
        """Cancel the member list request that is in flight, and stop refreshing."""
        self._closed = True
        if self._refreshing is not None:
            self._refreshing.cancel()
            await asyncio.wait([self._refreshing])

    async def _refresh(self) -> None:
        """Ask the nodes in turn for the member list. Stop at NotFound, which means that there is no cluster."""
        for node in self._nodes.by_availability(self._now_ms()):
            try:
                if self._take(node, await self._fetch(node)):
                    return
            except NotFound:
                return
            except (ShoalError, msgspec.MsgspecError, UnicodeDecodeError):
                continue

    def _take(self, node: Endpoint, body: bytes) -> bool:
        """Apply the member list from `node`. Return False, and ignore the list, if `node` has left the cluster."""
        cluster = msgspec.json.decode(body, type=_Cluster)
        self._nodes.responded(node)
        node.node_id = cluster.node_id or node.node_id
        if cluster.removed or all(member.id != node.node_id for member in cluster.members):
            return False
        # Skip witnesses, which store no events, and members that are down. A later refresh adds those that recover.
        urls = {member.id: member.url.rstrip("/") for member in cluster.members if _serves(member)}
        usable = {
            node_id: url
            for node_id, url in urls.items()
            if is_usable_url(url, node.url) and self._is_secure(url)
        }
        self._nodes.update_members(usable, cluster.leader)
        return True

    def _is_secure(self, url: str) -> bool:
        """Whether the token may be sent to `url`. Plain HTTP is refused if all configured URLs use HTTPS."""
        return not self._tls or url.startswith("https:")


def _serves(member: _Member) -> bool:
    return member.role != "witness" and member.alive


def is_node_url(url: str) -> bool:
    """Return whether `url` is a well-formed node URL: HTTP or HTTPS, without credentials, query or fragment."""
    try:
        parts = urlsplit(url)
        good = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
    except ValueError:
        return False
    return bool(good) and not parts.query and not parts.fragment and parts.username is None


def is_usable_url(url: str, reported_by: str) -> bool:
    """Return whether `url` is a valid node URL. A loopback URL is valid only if `reported_by` is loopback too."""
    if not is_node_url(url):
        return False
    return is_loopback(urlsplit(reported_by).hostname or "") or not is_loopback(urlsplit(url).hostname or "")


def all_tls(urls: Sequence[str]) -> bool:
    """Whether all URLs use HTTPS."""
    return all(urlsplit(url).scheme == "https" for url in urls)
