"""Asks each node of a cluster for its status, and sends the commands' requests to the nodes.

A *view* is the cluster's status as one node reports it. `query_members` collects the views of the given URLs, and then
those of the members that they name. A node of another cluster is *foreign*, and normally counts as unreachable.
`call` and `fetch` are for any node, and have the retries of `HttpTransport`. Other requests go to one node, once.

There are two sets of time limits. With several URLs, a node first gets the *short* ones, so that a dead board delays
the command little. A node that misses them is *late*, and may get another attempt with `timeouts.LONG`.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeVar

import msgspec

from shoal.base import timeouts
from shoal.base.futures import cancel_and_wait
from shoal.client.calls import Options, Request
from shoal.client.http_messages import HttpRequest, Response
from shoal.client.http_request import HttpExchange
from shoal.client.members import all_tls, identity_in, is_usable_url
from shoal.client.node_selection import Identity, choose_cluster
from shoal.client.releases import require_release
from shoal.client.retry import Effect
from shoal.client.transport import HttpTransport
from shoal.errors import (
    InternalError,
    OutcomeUnknown,
    OutdatedNode,
    ShoalError,
    Timeout,
    Unavailable,
    Unreachable,
)
from shoal.observe.cluster_view import Cluster
from shoal_host.admin.device_client import DeviceClient, node_url, open_exchange
from shoal_host.arguments.options import Target

TURN_S: Final = 0.25
"""How long a request may keep the next one to the same node waiting for its connection."""
POLL_S: Final = 0.5
MAX_POLLS: Final = 20
QUERY_ROUNDS: Final = 3

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class NodeResponse:
    """A node's response to `GET /v1/cluster`, or the error that the request raised."""

    url: str
    view: Cluster | None = None
    error: ShoalError | None = None
    is_discovered: bool = False
    """Whether a node has named this address, and not the user."""

    @property
    def identity(self) -> Identity | None:
        """The node's cluster, or None if the node has not responded."""
        if self.view is not None:
            return Identity(self.view.cluster_id, members=len(self.view.members))
        # A lasting refusal, as of a wrong token, gives an identity too. A temporary error gives none.
        return identity_in(self.error) if self.error else None


class ClusterClient:
    """Sends administrative requests to the nodes whose URLs the user has given."""

    def __init__(self, target: Target, exchange: HttpExchange) -> None:
        self.urls = tuple(node_url(url) for url in target.urls)
        self._exchange = exchange
        self._tls = all_tls(self.urls)
        self._turns: dict[str, asyncio.Lock] = {}
        """A lock for each URL that has responded. A request holds it until its response, but at most for `TURN_S`."""
        self._transport = HttpTransport([*self.urls], "", exchange, Options())

    async def aclose(self) -> None:
        """Close the exchange."""
        await self._transport.close()

    def device(self, url: str) -> DeviceClient:
        """Return a client for the agent that runs on the board at `url`."""
        return DeviceClient(url, self._exchange)

    def _first_limits(self) -> timeouts.Limits:
        return timeouts.LONG if len(self.urls) == 1 else self._exchange.short

    async def get(self, url: str, path: str, probe: timeouts.Limits | None = None) -> Response:
        """Send a GET request to one node. Raises ShoalError.

        `probe` gives the time limits for a request that costs the node no work. Without it, the short limits apply
        until the node has responded once, and then `timeouts.RESPONSE_MS`.
        """
        return await self._ask(url, HttpRequest("GET", path), probe)

    async def _ask(self, url: str, outgoing: HttpRequest, probe: timeouts.Limits | None = None) -> Response:
        # `send` takes two limits in ms: one for the whole request, and one for making the connection.
        send = partial(self._exchange.send, url, outgoing)
        if url not in self._turns:
            limits = probe or self._exchange.short
            response = await send(limits.probe_ms, limits.connect_ms)
            self._turns.setdefault(url, asyncio.Lock())
            return response
        # The node is there, but a small board or a port forwarder cannot take many new connections at once.
        with ExitStack() as turn:
            await self._turns[url].acquire()
            turn.callback(self._turns[url].release)
            # The lock is released by the response or after `TURN_S`, whichever comes first.
            turn.callback(asyncio.get_running_loop().call_later(TURN_S, turn.close).cancel)
            return await send(probe.probe_ms if probe else timeouts.RESPONSE_MS, timeouts.LONG.connect_ms)

    async def read(self, url: str, path: str, shape: type[T], probe: timeouts.Limits | None = None) -> T:
        """Like `get`, but decode the response as `shape`."""
        return decode_response((await self.get(url, path, probe)).body, shape, url)

    async def post(self, url: str, path: str, body: object, shape: type[T]) -> T:
        """Send a POST request to one node, and decode the response as `shape`. Raises ShoalError."""
        if self._transport.members.must_compare:
            await self._transport.members.compare(changes=True)
        outgoing = HttpRequest("POST", path, body=msgspec.json.encode(body))
        reply = await self._exchange.send(url, outgoing, timeouts.RESPONSE_MS, timeouts.LONG.connect_ms)
        return decode_response(reply.body, shape, url)

    async def report_backup(self, url: str, report: dict[str, int | None]) -> None:
        """Tell one node how a backup goes. Raises ShoalError."""
        await self._ask(url, HttpRequest("POST", "/v1/backup/made", body=msgspec.json.encode(report)))

    async def view(self, url: str, limits: timeouts.Limits = timeouts.LONG) -> Cluster:
        """The cluster as one node sees it. Raises ShoalError, such as OutdatedNode."""
        view = await self.read(url, "/v1/cluster", Cluster, limits)
        require_release(url, view.latest_level, view.version, cluster_id=view.cluster_id)
        return view

    @asynccontextmanager
    async def download(self, path: str, params: Mapping[str, str]) -> AsyncIterator[AsyncIterator[bytes]]:
        """Stream the response of the first available node in chunks. Raises the last node's ShoalError."""
        outgoing = HttpRequest("GET", path, params)
        headers = {"Accept": "*/*"}
        async with AsyncExitStack() as stack:
            waiting = [(url, self._first_limits()) for url in await self.own_urls()]
            while True:
                url, limits = waiting.pop(0)
                stream = self._exchange.stream(
                    url, outgoing, headers, limits.connect_ms, timeouts.BACKUP_PAUSE_MS, timeouts.TRANSFER_MS
                )
                try:
                    response = await stack.enter_async_context(stream)
                    break
                except Unavailable as error:
                    if isinstance(error, Unreachable) and timeouts.is_late(error) and limits != timeouts.LONG:
                        waiting.append((url, timeouts.LONG))
                    if not waiting:
                        raise
            self._turns.setdefault(url, asyncio.Lock())
            yield response.content.iter_any()

    async def own_urls(self) -> list[str]:
        """Return the given URLs without those of other clusters. Those that respond come first.

        Raises OutdatedNode, and the error of an only node that does not respond.
        """
        if len(self.urls) == 1 and self._transport.members.known_id:
            return list(self.urls)
        responses = await asyncio.gather(*(self._query(url, self._first_limits()) for url in self.urls))
        foreign = self._foreign(responses)
        own = sorted((it for it in responses if it.url not in foreign), key=lambda it: not it.identity)
        for error in (it.error for it in own):
            if isinstance(error, OutdatedNode) or (
                len(self.urls) == 1 and isinstance(error, Unreachable | Timeout)
            ):
                raise error
        return [it.url for it in own]

    def _foreign(self, responses: Sequence[NodeResponse]) -> dict[str, NodeResponse]:
        """Choose the cluster, and return an error in place of each response from outside it, by URL."""
        if not (identities := {each.url: each.identity for each in responses if each.identity}):
            return {}
        # The known cluster wins, or else the one at most addresses. `accepts` says whether a node accepts the token. A
        # node has an `objection` if it is of another cluster, or refuses a token that the chosen node accepts.
        members = self._transport.members
        chosen = choose_cluster([*identities.values()], members.known_id)
        if chosen.accepts:
            members.known_id = members.known_id or chosen.cluster_id or None
        return {
            url: NodeResponse(url, error=Unreachable(f"{url} {why}", url=url, cluster_id=identity.cluster_id))
            for url, identity in identities.items()
            if (why := identity.objection(chosen))
        }

    async def query_members(self, *, of_any_cluster: bool = False) -> list[NodeResponse]:
        """Query the given nodes, and then all other members that they report.

        A node that is catching up reports outdated members, so the members that those report are queried too.
        Without `of_any_cluster`, a node of another cluster counts as unreachable.
        """

        async def query(
            urls: Sequence[str], limits: timeouts.Limits, *earlier: NodeResponse
        ) -> list[NodeResponse]:
            responses = await self._query_all(urls, limits, earlier)
            foreign = {} if of_any_cluster else self._foreign([*earlier, *responses])
            return [foreign.get(each.url, each) if each.view else each for each in responses]

        given = await query(self.urls, self._first_limits())
        discovered: list[NodeResponse] = []
        for _ in range(QUERY_ROUNDS):
            earlier = [*given, *discovered]
            discovered += await query(self._unqueried(earlier), self._exchange.short, *earlier)
        leaders = [view for view in reported_views([*given, *discovered]) if view.role == "leader"]
        current = {member.url.rstrip("/") for view in leaders for member in view.members}
        # Drop a discovered address that gave no view and that no leader lists, because it is a former member's. Without
        # a leader, the members are not known for sure, so all addresses stay.
        discovered = [each for each in discovered if each.view or not leaders or each.url in current]
        return given + [replace(each, is_discovered=True) for each in discovered]

    def _unqueried(self, responses: Sequence[NodeResponse]) -> list[str]:
        """Return the URLs of the members that `responses` list and that have not been queried yet."""
        known = {view.node_id for view in reported_views(responses) if not view.removed}
        queried = {each.url for each in responses}
        urls = (
            url
            for each in responses
            for member in ([] if each.view is None else each.view.members)
            if member.id not in known
            and (url := member.url.rstrip("/")) not in queried
            and is_usable_url(url, each.url)
            and self._may_receive_token(url)
        )
        return list(dict.fromkeys(urls))

    async def _query_all(
        self, urls: Sequence[str], limits: timeouts.Limits, earlier: Sequence[NodeResponse]
    ) -> list[NodeResponse]:
        """Query nodes concurrently. Retry the late ones with the long limits, until another node reports them down."""
        first = await asyncio.gather(*(self._query(url, limits) for url in urls))
        # The informant is any node that has responded. It is asked whether the late ones are still alive.
        informant = next((each.url for each in (*earlier, *first) if each.view), None)
        retries = {
            each.url: asyncio.create_task(self._query(each.url, timeouts.LONG))
            for each in first
            if timeouts.is_late(each.error) and limits != timeouts.LONG
        }
        try:
            while waiting := {url: task for url, task in retries.items() if not task.done()}:
                if informant and not await self._is_any_alive(waiting, informant):
                    break
                await asyncio.wait(waiting.values(), timeout=POLL_S)
            retried = {url: task.result() for url, task in retries.items() if task.done()}
        finally:
            await cancel_and_wait(*retries.values())
        return [retried.get(each.url, each) for each in first]

    async def _is_any_alive(self, urls: Collection[str], informant: str) -> bool:
        view = (await self._query(informant, timeouts.LONG)).view
        return view is not None and any(each.alive and each.url.rstrip("/") in urls for each in view.members)

    async def _query(self, url: str, limits: timeouts.Limits) -> NodeResponse:
        try:
            return NodeResponse(url, await self.view(url, limits))
        except ShoalError as error:
            return NodeResponse(url, error=error)

    def _may_receive_token(self, url: str) -> bool:
        """Return whether the token may be sent to `url`. If all configured URLs use HTTPS, `url` must too."""
        return not self._tls or url.startswith("https:")

    async def change(
        self, what: str, body: Mapping[str, str | None], done: Callable[[Cluster], bool]
    ) -> Cluster:
        """Ask the leader to change the cluster, and return the resulting cluster status. Raises ShoalError.

        If the outcome is unknown, as when the leader removes itself, poll until `done` returns true for the status. The
        request is then not sent again: a second transfer of the leadership, for example, would undo the first.
        """
        request = Request("POST", f"/v1/cluster/{what}", Effect.ONCE, body=msgspec.json.encode(body))
        try:
            return await self.fetch(request, Cluster)
        except Unavailable as error:
            if error.outcome != "unknown":
                raise
            for _ in range(MAX_POLLS):
                responses = await self.query_members()
                current_views = reported_views(responses)
                # If no node responds and one has timed out, each further poll could take as long, so give up.
                if not current_views and any(timeouts.is_late(each.error) for each in responses):
                    break
                leading = [view for view in current_views if view.role == "leader" and done(view)]
                if leading:
                    return leading[0]
                await asyncio.sleep(POLL_S)
            raise

    async def call(self, request: Request) -> bytes:
        """Send a request through any node, with the retries that its `Effect` allows. Raises ShoalError."""
        try:
            return (await self._transport.call(request._replace(of_node=True))).body
        except OutcomeUnknown as error:
            # A command reports the failure itself, whose `outcome` is unknown too, and adds its own advice.
            failure = error.__cause__ if isinstance(error.__cause__, ShoalError) else error
        raise failure

    async def fetch(self, request: Request, shape: type[T]) -> T:
        """Like `call`, but decode the response as `shape`."""
        return decode_response(await self.call(request), shape)


def decode_response(body: bytes, shape: type[T], server: str = "the server at --url") -> T:
    """Decode a node's response. Raises InternalError."""
    try:
        return msgspec.json.decode(body, type=shape)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise InternalError(f"{server} did not send the expected response: is it a shoal node?") from error


@asynccontextmanager
async def open_cluster(target: Target, tls: ssl.SSLContext | None = None) -> AsyncIterator[ClusterClient]:
    """Open a client for the target's URLs. `tls` takes the place of its `ca_file`. Raises ConfigError."""
    async with (
        open_exchange(target.token, tls or target.ca_file) as exchange,
        aclosing(ClusterClient(target, exchange)) as client,
    ):
        yield client


def with_cluster(target: Target, use: Callable[[ClusterClient], Awaitable[T]]) -> T:
    """Open a client for the target's URLs and call `use` with it. Raises ShoalError."""

    async def run() -> T:
        async with open_cluster(target) as client:
            return await use(client)

    return asyncio.run(run())


def reported_views(responses: Sequence[NodeResponse]) -> list[Cluster]:
    """Return the cluster status that each responding node reported."""
    return [each.view for each in responses if each.view is not None]


def views(responses: Sequence[NodeResponse]) -> list[Cluster]:
    """Like `reported_views`, but raise an error if there are none. A refusal says more than silence."""
    found = reported_views(responses)
    if not found:
        raise min((each.error for each in responses if each.error), key=lambda error: error.retryable)
    return found
