"""Finds out which addresses belong to the client's cluster, and discovers the other members while it is in use.

An address may lead to a node of another cluster. So each address is asked for `GET /v1/cluster`, which gives its
*identity*: its cluster's id, and whether it accepts the token. The responses serve two purposes:

- `admit` runs before a request, and waits only if the address has no identity yet. It refuses one whose identity does
  not fit the *chosen* cluster, which is the one in use, and a node whose release is too old.
- `_refresh` runs in the background, and puts the chosen cluster's members into the pool of nodes.

When an identity does not fit, `_choose` first asks the other addresses, and chooses again. It prefers the *known*
cluster, which is the first choice that accepted the token, and then the cluster at most addresses.
"""

# For example, a client has the addresses of three boards, and one board gets a new card and starts a cluster of its
# own. Appends to that board would land in the wrong store, so `admit` refuses it. The chosen and the known cluster are
# normally the same. They differ while no responding address has the known one, and the client returns to that one as
# soon as it finds it again.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from typing import cast
from urllib.parse import urlsplit

from shoal.base.address import is_loopback
from shoal.base.futures import cancel_and_wait
from shoal.client import wire
from shoal.client.node_selection import Endpoint, Identity, Member, NodePool, NodeView, choose_cluster
from shoal.errors import NotFound, OutdatedNode, ShoalError, ShuttingDown, Timeout, Unauthorized, Unreachable

REFRESH_MS = 30_000
"""The interval between two requests for the member list."""
MIN_REFRESH_MS = 1_000
"""The minimum time between two requests for the member list, even when node failures trigger early requests."""
SURVEY_S = 2.0
"""How long the choice of a cluster waits for silent addresses, if the others leave it open."""


def identity_in(answer: NodeView | ShoalError) -> Identity | None:
    """Return what the result of `GET /v1/cluster` says about the node, or None if it is a temporary error."""
    if isinstance(answer, NodeView):
        return Identity(answer.cluster_id, members=len(answer.members))
    cluster_id = str(answer.facts.get("cluster_id", ""))
    return None if answer.retryable else Identity(cluster_id, not isinstance(answer, Unauthorized))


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
        adds_members: bool = True,
    ) -> None:
        self._nodes = nodes
        self._fetch = fetch
        self._now_ms = now_ms
        self._tls = tls
        self._adds_members = adds_members
        # The next refresh is planned for `_due_ms`. A failure can bring it forward, but only to `_allowed_ms`.
        self._due_ms = self._allowed_ms = now_ms()
        self._refreshing: asyncio.Task[None] | None = None
        self._closed = False
        # These are the requests for `GET /v1/cluster`, at most one for each address. `_ask` drops the finished ones.
        self._asking: dict[Endpoint, asyncio.Task[NodeView | ShoalError]] = {}
        self._chosen: Identity | None = None
        """The cluster that is in use now, or None before the first choice."""
        self.known_id: str | None = None
        """The first cluster that was chosen. Another one is used only while no address has this one."""

    def objection(self, node: Endpoint) -> str:
        """Return why `node` must not be used, as far as that is known."""
        return node.identity.objection(self._chosen) if node.identity and self._chosen else ""

    def is_admitted(self, node: Endpoint) -> bool:
        """Whether `node` is known to be of the chosen cluster, and to accept the token."""
        is_known = node.identity is not None and node.identity.accepts and self._chosen is not None
        return len(self._nodes) == 1 or (is_known and not self.objection(node))

    async def admit(self, node: Endpoint, timeout_ms: int, *, again: bool = False) -> None:
        """Raise Unavailable if `node` is of another cluster or refuses the token, and another address is better.

        Raises OutdatedNode if its release is too old.
        """
        # With `again`, a remembered identity is not trusted, because another node may have taken the address.
        if (identity := node.identity) is None or (again and len(self._nodes) > 1):
            await self._wait([asking := self._ask(node)], timeout_ms / 1000)
            if not asking.done():
                raise Timeout(f"{node.url} did not respond within {timeout_ms} ms", url=node.url)
            if (identity := identity_in(asking.result())) is None:
                error = cast("ShoalError", asking.result())
                raise copy(error) from error.__cause__  # each call sets the outcome of its own error
        if len(self._nodes) > 1:
            await self._require_chosen(node, identity, timeout_ms)
        if node.view is not None:
            try:
                node.view.require_release(node.url)
            except OutdatedNode:
                node.identity = None  # the next call asks again, and so notices an upgrade at once
                raise

    async def _require_chosen(self, node: Endpoint, identity: Identity, timeout_ms: int) -> None:
        chosen = self._chosen
        # A refused token causes a new choice too, because only the other addresses can show whether the token or this
        # node is the wrong one.
        if chosen is None or not identity.accepts or identity.objection(chosen):
            # The survey may take half of the timeout, converted to seconds.
            chosen = await self._choose(node, identity, min(SURVEY_S, timeout_ms / 2000))
        if why := identity.objection(chosen):
            raise Unreachable(f"{node.url} {why}", url=node.url)

    async def _choose(self, node: Endpoint, own: Identity, limit_s: float) -> Identity:
        """Ask the addresses other than `node`, until further responses could not change the choice."""
        # `own` is the identity that `node` has already given, so `asked` is empty if there is only one address.
        asked = {each: self._ask(each) for each in self._nodes if each is not node}
        now_s = asyncio.get_running_loop().time
        until_s = now_s() + limit_s
        while True:
            heard = {each: identity_in(task.result()) for each, task in asked.items() if task.done()}
            heard[node] = own
            identities = [it for each in self._nodes if (it := heard.get(each))] or [own]
            best = choose_cluster(identities, self.known_id)
            has_majority = 2 * identities.count(best) > len(self._nodes)
            is_known = best.cluster_id == self.known_id
            # The silent addresses need not be awaited in two cases:
            # - The best cluster is the known one, and it accepts the token or is at a majority of the addresses.
            # - No cluster is known yet, and the best one is at a majority of the addresses.
            # If another cluster is known, a majority is not enough, because a silent address may still have that one.
            is_sure = (best.accepts or has_majority) if is_known else (has_majority and not self.known_id)
            waiting = [task for task in asked.values() if not task.done()]
            if is_sure or not waiting or now_s() >= until_s:
                break
            await self._wait(waiting, until_s - now_s())
        # A client with several addresses keeps its first known cluster, so that it can return there after an outage.
        # With one address (`asked` is empty), there is nowhere to return to, so any cluster that accepts the token
        # becomes the known one.
        if best.accepts and not (self.known_id and asked):
            self.known_id = best.cluster_id or None
        if self.known_id not in {None, best.cluster_id} and len(identities) < len(self._nodes):
            self._due_ms = self._allowed_ms  # the known cluster may return at a silent address
        self._chosen = best
        return best

    async def _wait(self, asked: Sequence[asyncio.Task[NodeView | ShoalError]], limit_s: float) -> None:
        await asyncio.wait(asked, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
        if self._closed:
            raise ShuttingDown("this connection is closed; open a new one with shoal.connect")

    def _ask(self, node: Endpoint) -> asyncio.Task[NodeView | ShoalError]:
        """Ask `node` for its cluster, in one request for all concurrent callers."""
        self._asking = {each: task for each, task in self._asking.items() if not task.done()}
        if node not in self._asking:
            self._asking[node] = asyncio.create_task(self._identify(node), name="members")
        return self._asking[node]

    async def _identify(self, node: Endpoint) -> NodeView | ShoalError:
        try:
            answer: NodeView | ShoalError = wire.decode(await self._fetch(node), NodeView)
        except ShoalError as error:
            error.outcome = "not-applied"  # the calls that wait for this answer have not been sent
            answer = error
        node.identity = identity_in(answer)
        node.view = answer if isinstance(answer, NodeView) else None
        return answer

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
        self._due_ms = now_ms + REFRESH_MS
        self._allowed_ms = now_ms + MIN_REFRESH_MS
        self._refreshing = asyncio.create_task(self._refresh(), name="members")

    async def wait_for_refresh(self) -> None:
        """Wait for the member list request that is in flight, if any."""
        if self._refreshing is not None:
            await asyncio.wait([self._refreshing])

    async def close(self) -> None:
        """Cancel the member list request that is in flight, and stop refreshing."""
        self._closed = True
        if self._refreshing is not None:
            await cancel_and_wait(self._refreshing, *self._asking.values())

    async def _refresh(self) -> None:
        """Ask the nodes in turn for the member list. Stop at NotFound, which means that there is no cluster."""
        limit_s = SURVEY_S if len(self._nodes) > 1 else None
        for node in self._nodes.by_availability(self._now_ms()):
            await asyncio.wait([asking := self._ask(node)], timeout=limit_s)
            if not asking.done() or (identity := node.identity) is None:
                continue
            # An unexpected identity causes a new choice, and the node is skipped if it does not fit that either.
            differs = identity.cluster_id != (self.known_id or "") or self.objection(node)
            if differs and identity.objection(await self._choose(node, identity, SURVEY_S)):
                continue
            answer = asking.result()
            if isinstance(answer, NotFound) or (isinstance(answer, NodeView) and self._take(node, answer)):
                return

    def _take(self, node: Endpoint, cluster: NodeView) -> bool:
        """Apply the member list from `node`. Return False, and ignore the list, if `node` has left the cluster."""
        self._nodes.responded(node)
        node.node_id = cluster.node_id or node.node_id
        if cluster.removed or all(member.id != node.node_id for member in cluster.members):
            return False
        # Skip witnesses, which store no events, and members that are down. A later refresh adds those that recover.
        urls = {member.id: member.url.rstrip("/") for member in cluster.members if _serves(member)}
        usable = {
            node_id: url
            for node_id, url in urls.items()
            if self._adds_members and is_usable_url(url, node.url) and self._is_secure(url)
        }
        self._nodes.update_members(usable, cluster.leader)
        return True

    def _is_secure(self, url: str) -> bool:
        """Whether the token may be sent to `url`. Plain HTTP is refused if all configured URLs use HTTPS."""
        return not self._tls or url.startswith("https:")


def _serves(member: Member) -> bool:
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
