"""Finds out which addresses belong to the client's cluster, and discovers the other members while it is in use.

An address may lead to a node of another cluster. So each address is asked for `GET /v1/cluster`, which gives its
*identity*: its cluster's id, and whether it accepts the token. The responses serve two purposes:

- `admit` runs before a request, and waits only if the address has no identity yet. It refuses one whose identity does
  not fit the *chosen* cluster, which is the one in use, and a node whose release is too old.
- `_refresh` runs in the background, and puts the chosen cluster's members into the pool of nodes.

When an identity does not fit, `_choose` first asks the other addresses, and chooses again among those that may have the
client's store. It prefers the *known* cluster, in which the client has last used that store, and then the cluster at
most addresses. If every address that responds has another store, the call raises OtherHistory.

A person who gives a command two sites means both. So within `one_cluster`, `compare` asks all addresses before the
first call, and refuses a change instead of choosing one of them.
"""

# For example, a client has the addresses of three boards, and one board gets a new card and starts a cluster of its
# own. Appends to that board would land in the wrong store, so `admit` refuses it. A restore also begins a new cluster,
# but that one has the client's store, and so becomes the known one once no address has the former.

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from copy import copy
from typing import Any, cast
from urllib.parse import urlsplit

from shoal.base import timeouts
from shoal.base.address import is_loopback
from shoal.base.futures import cancel_and_wait
from shoal.base.one_cluster import SILENT_URLS
from shoal.client import wire
from shoal.client.node_selection import Endpoint, Identity, Member, NodePool, NodeView, choose_cluster
from shoal.client.own_store import OwnStore
from shoal.errors import (
    ConfigError,
    NotFound,
    OtherHistory,
    OutdatedNode,
    ShoalError,
    ShuttingDown,
    Timeout,
    Unauthorized,
    Unreachable,
)

REFRESH_MS = 30_000
"""The interval between two requests for the member list."""
MIN_REFRESH_MS = 1_000
"""The minimum time between two requests for the member list, even when node failures trigger early requests."""
SURVEY_S = 2.0
"""How long the choice of a cluster waits for silent addresses, if the others leave it open."""
LATER_S = 0.5
"""Within `one_cluster`, an address is silent if it takes twice as long as the quickest one, and this much more."""
ASK_AGAIN_S = 0.2
"""The pause before the silent addresses are asked again, while all others have another store."""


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
        store: OwnStore | None = None,
        retry_ms: int = 0,
    ) -> None:
        self._nodes = nodes
        self._store = store or OwnStore()
        self._retry_ms = retry_ms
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
        """The cluster that was first chosen, or the one to which the client has since followed its store."""
        self._silent_urls = SILENT_URLS.get()
        self._comparing: asyncio.Task[None] | None = None
        self._clusters: dict[str, str] = {}
        """The cluster of each address that `compare` has heard."""
        self.must_compare = self._silent_urls is not None and len(nodes) > 1
        """Whether a call must await `compare` first. That ends with the first change."""

    async def compare(self, *, changes: bool) -> None:
        """Choose among the addresses that respond promptly. For a change, raise ConfigError if the clusters differ."""
        self._comparing = self._comparing or asyncio.create_task(self._survey(), name="members")
        await self._wait([self._comparing], None)
        self._comparing.result()
        if not changes:
            return
        self._note_clusters()
        if len(urls := {cluster_id: url for url, cluster_id in self._clusters.items()}) > 1:
            raise ConfigError(
                "--url",
                f"{' and '.join(urls.values())} belong to different clusters, so nothing was changed. In --url and "
                "SHOAL_URL, name only members of one cluster, and run the command once for each cluster",
            )
        self.must_compare = False

    def _note_clusters(self) -> None:
        for node in self._nodes:
            if node.given and node.identity and node.identity.cluster_id:
                self._clusters[node.url] = node.identity.cluster_id

    async def _survey(self) -> None:
        """Ask all addresses at once. Those that are much slower than the first are left for when the others fail."""
        silent_urls = self._silent_urls if self._silent_urls is not None else set()
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        asked = {node: self._ask(node) for node in self._nodes}
        awaited = [task for node, task in asked.items() if node.url not in silent_urls]
        # On a slow link, even the quickest address takes seconds.
        until_s = began_s + timeouts.LONG.probe_ms / 1_000
        while (waiting := [task for task in awaited if not task.done()]) and now_s() < until_s:
            await self._wait(waiting, until_s - now_s())
            if any(node.identity for node in asked):
                until_s = min(until_s, 2 * now_s() - began_s + LATER_S)
        self._note_clusters()
        if not (identities := self._candidates({node: node.identity for node in asked})):
            return
        for node in (node for node, task in asked.items() if not task.done()):
            silent_urls.add(node.url)
            node.avoid_until_ms = self._now_ms() + REFRESH_MS
        self._chosen = choose_cluster(identities, self.known_id)
        if self._chosen.accepts:
            self.known_id = self.known_id or self._chosen.cluster_id or None

    def objection(self, node: Endpoint) -> str:
        """Return why `node` must not be used, as far as that is known."""
        if node.identity is None or self._chosen is None:
            return ""
        return "has another store" if self._has_other_store(node) else node.identity.objection(self._chosen)

    def _has_other_store(self, node: Endpoint) -> bool:
        return self._store.is_at(node.view) is False

    def is_admitted(self, node: Endpoint) -> bool:
        """Whether `node` is known to be of the chosen cluster, and to accept the token."""
        is_known = node.identity is not None and node.identity.accepts and self._chosen is not None
        return len(self._nodes) == 1 or (is_known and not self.objection(node))

    async def admit(self, node: Endpoint, timeout_ms: int, *, again: bool = False) -> None:
        """Raise Unavailable if `node` is of another cluster or refuses the token, and another address is better.

        Raises OutdatedNode if its release is too old, and OtherHistory if no address has the client's store.
        """
        # With `again`, a remembered identity is not trusted, because another node may have taken the address. An only
        # node is asked again just if it lacked the store.
        is_doubted = again and (len(self._nodes) > 1 or (node.view is not None and node.view.history == ""))
        if (identity := node.identity) is None or is_doubted:
            identity = await self._identity(node, timeout_ms)
        if len(self._nodes) > 1:
            await self._require_chosen(node, identity, timeout_ms)
        elif self._has_other_store(node):
            raise self._refusal(node)
        if (view := node.view) is not None:
            try:
                view.require_release(node.url)
            except OutdatedNode:
                node.identity = None  # the next call asks again, and so notices an upgrade at once
                raise
            if not self._store.history:
                self._store.follow(view, view.history or "")

    async def admit_afresh(self, node: Endpoint, timeout_ms: int) -> None:
        """Like `admit`, but trust nothing that `node` has said before."""
        node.identity = None
        await self.admit(node, timeout_ms)

    async def follow(self, node: Endpoint, error: OtherHistory, timeout_ms: int) -> None:
        """Continue in the history that `node` has named in `error`. Raises as `admit` does, if that must not be."""
        await self.admit_afresh(node, timeout_ms)
        view = node.view or NodeView([])  # A proxy may pass on only the routes of stores.
        if view.history not in {None, error.actual_history}:
            raise Unreachable(f"the store at {node.url} is changing its history", url=node.url)
        # Without a lineage, only the refusal can show that another cluster was restored from the client's store.
        if not (self._store.is_at(node.view) or error.shared_through is not None):
            raise self._store.refusal(node.url, error.actual_history)
        self._store.follow(view, error.actual_history)
        self._chosen = node.identity
        self.known_id = view.cluster_id or None

    def _refusal(self, node: Endpoint) -> OtherHistory:
        node.identity = None  # the next call asks again, and so notices at once when the store is back
        return self._store.refusal(node.url, (node.view and node.view.history) or "")

    async def _identity(self, node: Endpoint, timeout_ms: int) -> Identity:
        await self._wait([asking := self._ask(node)], timeout_ms / 1000)
        if not asking.done():
            raise Timeout(f"{node.url} did not respond within {timeout_ms} ms", url=node.url)
        if (identity := identity_in(asking.result())) is None:
            error = cast("ShoalError", asking.result())
            raise copy(error) from error.__cause__  # each call sets the outcome of its own error
        return identity

    async def _require_chosen(self, node: Endpoint, identity: Identity, timeout_ms: int) -> None:
        chosen = self._chosen
        # A refused token causes a new choice too, because only the other addresses can show whether the token or this
        # node is the wrong one.
        if (
            chosen is None
            or not identity.accepts
            or identity.objection(chosen)
            or self._has_other_store(node)
        ):
            now_s = asyncio.get_running_loop().time
            # The survey may take half of the timeout, converted to seconds.
            survey_s = min(SURVEY_S, timeout_ms / 2000)
            until_s = now_s() + min(self._retry_ms, timeout_ms) / 2000
            # An address that is silent may have the store, and only be restarting.
            while (chosen := await self._choose(node, identity, survey_s)) is None:
                if now_s() >= until_s or all(map(self._has_other_store, self._nodes)):
                    raise self._refusal(node)
                await asyncio.sleep(ASK_AGAIN_S)
        if why := "has another store" if self._has_other_store(node) else identity.objection(chosen):
            raise Unreachable(f"{node.url} {why}", url=node.url)

    async def _choose(self, node: Endpoint, own: Identity, limit_s: float) -> Identity | None:
        """Ask the addresses other than `node`, until further responses could not change the choice.

        Returns None if all that respond have another store.
        """
        # `own` is the identity that `node` has already given, so `asked` is empty if there is only one address.
        asked = {each: self._ask(each) for each in self._nodes if each is not node}
        now_s = asyncio.get_running_loop().time
        until_s = now_s() + limit_s
        while True:
            heard = {each: identity_in(task.result()) for each, task in asked.items() if task.done()}
            identities = self._candidates(heard | {node: own})
            best = choose_cluster(identities, self.known_id) if identities else None
            waiting = [task for task in asked.values() if not task.done()]
            if (best and self._is_sure(best, identities)) or not waiting or now_s() >= until_s:
                break
            await self._wait(waiting, until_s - now_s())
        if best is None:
            return None
        # With one address (`asked` is empty), there is nothing to prefer, so any cluster that accepts the token becomes
        # the known one.
        if best.accepts and not (self.known_id and asked):
            self.known_id = best.cluster_id or None
        self._chosen = best
        return best

    def _candidates(self, heard: Mapping[Endpoint, Identity | None]) -> list[Identity]:
        """Return the identities of the nodes that have the client's store, or else of those that may have it."""
        places = {node: place for place, node in enumerate(self._nodes)}
        possible = [
            (identity, self._store.is_at(node.view) or identity.cluster_id == self.known_id)
            for node in sorted(heard, key=lambda node: places.get(node, len(places)))
            if (identity := heard[node]) and not self._has_other_store(node)
        ]
        return [each for each, is_proven in possible if is_proven] or [each for each, _ in possible]

    def _is_sure(self, best: Identity, identities: Sequence[Identity]) -> bool:
        """Return whether the silent addresses need not be awaited."""
        has_majority = 2 * identities.count(best) > len(self._nodes)
        if best.cluster_id == self.known_id:
            return best.accepts or has_majority
        # If another cluster is known, a majority is not enough, because a silent address may still have that one.
        return has_majority and not self.known_id

    async def _wait(self, asked: Sequence[asyncio.Task[Any]], limit_s: float | None) -> None:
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
        if node.view is not None:
            self._store.learn(node.view)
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
        if tasks := [*filter(None, (self._refreshing, self._comparing))]:
            await cancel_and_wait(*tasks, *self._asking.values())

    async def _refresh(self) -> None:
        """Ask the nodes in turn for the member list. Stop at NotFound, which means that there is no cluster."""
        limit_s = SURVEY_S if len(self._nodes) > 1 else None
        for node in self._nodes.by_availability(self._now_ms()):
            await asyncio.wait([asking := self._ask(node)], timeout=limit_s)
            if not asking.done() or (identity := node.identity) is None:
                continue
            # The members of a cluster count only once it is known to have the client's store.
            if node.view is not None and not self._store.is_at(node.view):
                continue
            # An unexpected identity causes a new choice, and the node is skipped if it does not fit that either.
            if identity.cluster_id != (self.known_id or "") or self.objection(node):
                chosen = await self._choose(node, identity, SURVEY_S)
                if chosen is None or identity.objection(chosen):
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
