"""The HTTP client behind `shoal cluster` and `shoal doctor`. It queries every node, and sends changes to the leader.

A *view* is the cluster's status as one node reports it. `query_members` collects the views of the given URLs, and then
those of the members that they name. A node of another cluster is *foreign*, and normally counts as unreachable.
`send_to_leader` need not find the leader: it tries the given nodes in turn, and relies on them to forward the request.

There are two sets of time limits. With several URLs, a node first gets the *short* ones, so that a dead board delays
the command little. A node that misses them is *late*, and may get another attempt with `timeouts.LONG`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, TypeVar
from urllib.parse import quote

import msgspec

from shoal.base import timeouts
from shoal.base.futures import cancel_and_wait
from shoal.client.http_messages import HttpRequest, Response
from shoal.client.http_request import HttpExchange
from shoal.client.members import all_tls, identity_in, is_usable_url
from shoal.client.node_selection import Identity, choose_cluster
from shoal.errors import InternalError, NoLeader, NotFound, ShoalError, Unavailable, Unreachable
from shoal_host.admin.device_client import DeviceClient, node_url, open_exchange
from shoal_host.arguments.options import Target

TURN_S: Final = 0.25
"""How long a request may keep the next one to the same node waiting for its connection."""
RETRY_DELAY_S: Final = 0.5
MAX_ATTEMPTS: Final = 20
QUERY_ROUNDS: Final = 3

View = dict[str, Any]
"""The cluster as one node sees it: the body of its response to `GET /v1/cluster`."""
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class NodeResponse:
    """A node's response to `GET /v1/cluster`, or the error that the request raised."""

    url: str
    view: View | None = None
    error: ShoalError | None = None
    is_discovered: bool = False
    """Whether a node has named this address, and not the user."""

    @property
    def identity(self) -> Identity | None:
        """The node's cluster, or None if the node has not responded."""
        if self.view is not None:
            return Identity(self.view.get("cluster_id", ""), members=len(self.view["members"]))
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
        self._known_id: str | None = None
        """The id of the first chosen cluster that has accepted the token. Once it is set, it does not change."""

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

    async def report_backup(self, url: str, report: dict[str, int | None]) -> None:
        """Tell one node how a backup goes. Raises ShoalError."""
        await self._ask(url, _post("/v1/backup/made", report))

    async def view(self, url: str, limits: timeouts.Limits = timeouts.LONG) -> View:
        """The cluster as one node sees it. Raises ShoalError."""
        try:
            reply = await self.get(url, "/v1/cluster", limits)
        except NotFound as error:
            raise NotFound(f"{url} does not support clusters: it runs an older release") from error
        return decode_response(reply.body, "members", url)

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
        """Return the given URLs without those of other clusters. Those that respond come first."""
        if len(self.urls) == 1:
            return list(self.urls)
        responses = await asyncio.gather(*(self._query(url, self._exchange.short) for url in self.urls))
        foreign = self._foreign(responses)
        return [it.url for it in sorted(responses, key=lambda it: not it.identity) if it.url not in foreign]

    def _foreign(self, responses: Sequence[NodeResponse]) -> dict[str, NodeResponse]:
        """Choose the cluster, and return an error in place of each response from outside it, by URL."""
        if not (identities := {each.url: each.identity for each in responses if each.identity}):
            return {}
        # The known cluster wins, or else the one at most addresses. `accepts` says whether a node accepts the token. A
        # node has an `objection` if it is of another cluster, or refuses a token that the chosen node accepts.
        chosen = choose_cluster([*identities.values()], self._known_id)
        if chosen.accepts:
            self._known_id = self._known_id or chosen.cluster_id or None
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
        leaders = [view for view in reported_views([*given, *discovered]) if view["role"] == "leader"]
        current = {member["url"].rstrip("/") for view in leaders for member in view["members"]}
        # Drop a discovered address that gave no view and that no leader lists, because it is a former member's. Without
        # a leader, the members are not known for sure, so all addresses stay.
        discovered = [each for each in discovered if each.view or not leaders or each.url in current]
        return given + [replace(each, is_discovered=True) for each in discovered]

    def _unqueried(self, responses: Sequence[NodeResponse]) -> list[str]:
        """Return the URLs of the members that `responses` list and that have not been queried yet."""
        known = {view["node_id"] for view in reported_views(responses) if not view.get("removed")}
        queried = {each.url for each in responses}
        urls = (
            url
            for each in responses
            for member in ([] if each.view is None else each.view["members"])
            if member["id"] not in known
            and (url := member["url"].rstrip("/")) not in queried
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
                await asyncio.wait(waiting.values(), timeout=RETRY_DELAY_S)
            retried = {url: task.result() for url, task in retries.items() if task.done()}
        finally:
            await cancel_and_wait(*retries.values())
        return [retried.get(each.url, each) for each in first]

    async def _is_any_alive(self, urls: Collection[str], informant: str) -> bool:
        view = (await self._query(informant, timeouts.LONG)).view
        return view is not None and any(
            each["alive"] and each["url"].rstrip("/") in urls for each in view["members"]
        )

    async def _query(self, url: str, limits: timeouts.Limits) -> NodeResponse:
        try:
            return NodeResponse(url, await self.view(url, limits))
        except ShoalError as error:
            return NodeResponse(url, error=error)

    def _may_receive_token(self, url: str) -> bool:
        """Return whether the token may be sent to `url`. If all configured URLs use HTTPS, `url` must too."""
        return not self._tls or url.startswith("https:")

    async def change(self, what: str, body: dict[str, Any], done: Callable[[View], bool]) -> View:
        """Ask the leader to change the cluster, and return the resulting cluster status. Raises ShoalError.

        If the outcome is unknown, as when the leader removes itself, poll until `done` returns true for the status.
        """
        try:
            response = await self.send_to_leader(_post(f"/v1/cluster/{what}", body), repeatable=False)
            return decode_response(response, "members")
        except Unavailable as error:
            if error.outcome != "unknown":
                raise
            for _ in range(MAX_ATTEMPTS):
                responses = await self.query_members()
                current_views = reported_views(responses)
                # If no node responds and one has timed out, each further poll could take as long, so give up.
                if not current_views and any(timeouts.is_late(each.error) for each in responses):
                    break
                leading = [view for view in current_views if view["role"] == "leader" and done(view)]
                if leading:
                    return leading[0]
                await asyncio.sleep(RETRY_DELAY_S)
            raise

    async def transfer(self, target: str | None) -> View:
        """Make `target` the leader, or without one any other member. Raises ShoalError."""
        current_views = reported_views(await self.query_members())
        old_leader = (
            max(current_views, key=lambda view: (bool(view["leader"]), view["term"]))["leader"]
            if current_views
            else None
        )

        def done(view: View) -> bool:
            return bool(view["leader"] == target if target else view["leader"] != old_leader)

        return await self.change("transfer-leader", {"node_id": target}, done)

    async def feature_level(self) -> dict[str, Any]:
        """Return the active feature level, and the changes that the latest level would bring. Raises ShoalError."""
        try:
            level = await self.send_to_leader(HttpRequest("GET", "/v1/cluster/level"))
        except NotFound as error:
            raise Unavailable(
                "the leader runs an earlier release, which does not support feature levels: update every node, then "
                "run this command again"
            ) from error
        return decode_response(level, "confirmed")

    async def confirm(self, level: int) -> dict[str, Any]:
        """Activate a feature level. It is safe to repeat the call. Raises ShoalError."""
        return decode_response(
            await self.send_to_leader(_post("/v1/cluster/confirm", {"level": level})), "confirmed"
        )

    async def send_to_leader(self, outgoing: HttpRequest, *, repeatable: bool = True) -> bytes:
        """Send a request to the leader through any node, retrying temporary refusals. Raises ShoalError.

        A request that is not `repeatable` is never sent again after an unknown outcome. A second leadership transfer,
        for example, would undo the first. Any other is then repeated only at the same node, which has the first copy.
        """
        urls = await self.own_urls()
        last_error: ShoalError | None = None
        # This becomes true, and stays so, once a failed attempt may have changed the cluster. A GET changes nothing.
        unknown = False
        unreached = 0  # how many attempts in a row got no connection
        for _ in range(MAX_ATTEMPTS):
            # Once every node has failed to connect in a row, give them more time.
            limits = timeouts.LONG if unreached >= len(self.urls) else self._first_limits()
            try:
                return await self._send_change(urls[0], outgoing, limits)
            except ShoalError as error:
                retryable = _is_retryable(error, alone=len(urls) == 1)
                if unknown := outgoing.method != "GET" and (unknown or error.outcome == "unknown"):
                    error.outcome = "unknown"  # An earlier attempt may have been applied.
                    urls = urls[:1]
                if not retryable or (unknown and not repeatable):
                    raise
                last_error = error
            unreached = unreached + 1 if isinstance(last_error, Unreachable) else 0
            # A node that has missed even the long limits is not tried again. Any other moves to the end of the list.
            is_dead = timeouts.is_late(last_error) and limits == timeouts.LONG
            urls = urls[1:] if is_dead else [*urls[1:], urls[0]]
            await asyncio.sleep(RETRY_DELAY_S)
        assert last_error is not None  # noqa: S101 - all tries have failed
        raise last_error

    async def time(self, url: str) -> View:
        """The current time of each node, as reported by the node at `url`. Raises ShoalError."""
        return decode_response((await self.get(url, "/v1/cluster/time")).body, "apart_ms", url)

    async def corrections(self, store: str) -> list[dict[str, Any]]:
        """The corrections of a store's event times. Raises ShoalError."""
        return await self.listed(_corrections(store), "corrections")

    async def listed(self, path: str, field: str) -> list[Any]:
        """Return the list in one field of the response to a GET, through any node. Raises ShoalError."""
        return [*decode_response(await self.send_to_leader(HttpRequest("GET", path)), field)[field]]

    async def correct(self, store: str, correction: dict[str, Any]) -> dict[str, Any]:
        """Correct the timestamps of a range of events. Raises ShoalError.

        The call is safe to retry if `correction` has an `id`.
        """
        return decode_response(await self.send_to_leader(_post(_corrections(store), correction)), "id")

    async def take_back(self, store: str, correction_id: str) -> None:
        """Undo a time correction. Does nothing if the correction does not exist. Raises ShoalError."""
        await self.send_to_leader(
            HttpRequest("DELETE", f"{_corrections(store)}/{quote(correction_id, safe='')}")
        )

    async def post(self, url: str, what: str, body: dict[str, Any]) -> View:
        """Send a POST request to one node. Raises ShoalError."""
        return decode_response(
            await self._send_change(url, _post(f"/v1/cluster/{what}", body), timeouts.LONG), "node_id", url
        )

    async def _send_change(self, url: str, outgoing: HttpRequest, limits: timeouts.Limits) -> bytes:
        return (await self._exchange.send(url, outgoing, timeouts.RESPONSE_MS, limits.connect_ms)).body


def decode_response(body: bytes, field: str, server: str = "the server at --url") -> dict[str, Any]:
    """Decode a node's response. Raises InternalError unless it is a JSON object that has `field`."""
    with suppress(msgspec.MsgspecError, UnicodeDecodeError):
        document = msgspec.json.decode(body, type=dict[str, Any])
        if field in document:
            return document
    raise InternalError(f"{server} did not send the expected response: is it a shoal node?")


def _post(path: str, body: dict[str, Any]) -> HttpRequest:
    return HttpRequest("POST", path, body=msgspec.json.encode(body))


def _corrections(store: str) -> str:
    return f"/v1/stores/{quote(store, safe='')}/corrections"


def _is_retryable(error: ShoalError, *, alone: bool) -> bool:
    """Return whether a retry may succeed. The caller decides whether the request is safe to repeat.

    `alone` means that there is only one URL.
    """
    if isinstance(error, Unreachable):
        return error.outcome == "not-applied" and not alone
    return isinstance(error, NoLeader) or type(error) is Unavailable


@asynccontextmanager
async def open_cluster(target: Target) -> AsyncIterator[ClusterClient]:
    """Open a client for the target's URLs. Raises ConfigError."""
    async with open_exchange(target.token, target.ca_file) as exchange:
        yield ClusterClient(target, exchange)


def with_cluster(target: Target, use: Callable[[ClusterClient], Awaitable[T]]) -> T:
    """Open a client for the target's URLs and call `use` with it. Raises ShoalError."""

    async def run() -> T:
        async with open_cluster(target) as client:
            return await use(client)

    return asyncio.run(run())


def reported_views(responses: Sequence[NodeResponse]) -> list[View]:
    """Return the cluster status that each responding node reported."""
    return [each.view for each in responses if each.view is not None]


def views(responses: Sequence[NodeResponse]) -> list[View]:
    """Like `reported_views`, but raise an error if there are none. A refusal says more than silence."""
    found = reported_views(responses)
    if not found:
        raise min((each.error for each in responses if each.error), key=lambda error: error.retryable)
    return found
