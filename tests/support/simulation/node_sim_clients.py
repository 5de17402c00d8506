"""Clients of simulated nodes. They append, read and consume, and record every response."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from typing import Any

import msgspec

from shoal.errors import (
    LeaseExpired,
    NotFound,
    ShoalError,
    StreamNotFound,
    Timeout,
    Unreachable,
    WrongExpectedVersion,
)
from shoal.node.node import Node
from shoal.types import ANY_VERSION, NO_STREAM, Consistency, Delivered, Event, EventFilter, NewEvent
from shoal_host.lab.history import HistoryEvent, Operation, placed
from tests.support.simulation.sim_loop import SimLoop, SimProcess
from tests.support.simulation.sim_network import SimNetwork
from tests.support.simulation.sim_node import SimNode

STREAMS = ("a", "b", "c", "d")
DELETED = "d"
"""The stream that clients occasionally delete. Consumers may therefore miss some events of this stream."""
STORE = "main"
TIMEOUT_S = 6.0
CONSISTENCIES: tuple[Consistency, ...] = ("local", "leader", "linearizable")


class ClientNetwork:
    """Carries calls from clients to nodes over a separate network, and runs each call in its node's process."""

    def __init__(self, loop: SimLoop, rng: random.Random, network: SimNetwork, nodes: list[SimNode]) -> None:
        self.loop = loop
        self.rng = rng
        self.network = network
        self.nodes = nodes
        self.operations: list[Operation] = []
        self.tally: Counter[str] = Counter()
        self.trace: Callable[[str], None] = print
        self.violations: list[str] = []

    def now_us(self) -> int:
        """The simulated time in microseconds, used to timestamp the recorded operations."""
        return round(self.loop.time() * 1e6)

    async def call(self, host: SimNode, work: Callable[[Node], Awaitable[Any]]) -> Any:
        """Runs `work` on a node. Raises the error of `work`, Unreachable, or Timeout if no response arrives."""
        return (await self.call_with_process(host, work))[0]

    async def call_with_process(
        self, host: SimNode, work: Callable[[Node], Awaitable[Any]]
    ) -> tuple[Any, SimProcess]:
        """Like `call`, but also returns the process instance that responded."""
        await asyncio.sleep(self.network.rest_s())
        process, node = host.listening, host.node
        if process is None or node is None:
            raise Unreachable("the node is not listening")
        response: asyncio.Future[Any] = self.loop.create_future()

        async def serve() -> None:
            try:
                outcome = await work(node)
            except (ShoalError, AssertionError) as error:
                outcome = error
            self.loop.call_soon(_set, response, outcome, context=own)

        own = copy_context()
        self.loop.spawn(process, serve())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                outcome = await response
        except TimeoutError:
            raise Timeout("no response arrived", outcome="unknown") from None
        await asyncio.sleep(self.network.rest_s())
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome, process


def _set(future: asyncio.Future[Any], outcome: Any) -> None:
    if not future.done():
        future.set_result(outcome)


class Client:
    """A client that appends and reads, and records each operation in the history."""

    def __init__(self, client_network: ClientNetwork, name: str) -> None:
        self.client_network = client_network
        self.rng = random.Random(client_network.rng.getrandbits(64))
        self.name = name
        self._seen: dict[str, int] = {}
        self._own: dict[tuple[SimProcess, str], int] = {}
        self._count = 0

    async def run(self, until: Callable[[], bool], pause_s: float) -> None:
        """Runs one operation after another until `until` returns true."""
        while not until():
            await asyncio.sleep(self.rng.random() * 2 * pause_s)
            await self.step(self.rng.choice(self.client_network.nodes))

    async def step(self, host: SimNode) -> None:
        """Runs one operation, with retries if the outcome of an append is unknown."""
        chosen = self.rng.choices(("append", "read", "read_all", "delete"), (10, 5, 3, 0.6))[0]
        self.client_network.tally[chosen] += 1
        if chosen == "append":
            await self.append(host)
        elif chosen == "read":
            await self._read(host, self.rng.choice(STREAMS), self.rng.choice(CONSISTENCIES))
        elif chosen == "read_all":
            await self.read_all(host, self.rng.choice(CONSISTENCIES))
        else:
            await self._delete(host)

    async def append(self, host: SimNode) -> bool:
        """Appends random events, and returns whether the append was acknowledged."""
        rng = self.rng
        stream = rng.choice(STREAMS)
        known = self._seen.get(stream, NO_STREAM)
        expected = rng.choice((ANY_VERSION, ANY_VERSION, known, known, NO_STREAM))
        new = [self._new_event() for _ in range(rng.choice((1, 1, 2, 5)))]
        outcome = "unknown"
        for _ in range(rng.choice((1, 2, 4))):
            outcome = await self._append(host, stream, expected, new)
            if outcome != "unknown":
                break
            host = rng.choice(self.client_network.nodes)
            self.client_network.tally["append again"] += 1
        return outcome == "applied"

    async def append_once(self, host: SimNode) -> bool:
        """Appends one event without a condition or a retry, and returns whether the append was acknowledged."""
        return (
            await self._append(host, self.rng.choice(STREAMS), ANY_VERSION, [self._new_event()]) == "applied"
        )

    def _new_event(self) -> NewEvent:
        self._count += 1
        return NewEvent("e", {"n": self._count}, event_id=f"{self.name}-{self._count}")

    async def _append(self, host: SimNode, stream: str, expected: int, new: list[NewEvent]) -> str:
        sent = tuple(HistoryEvent(stream, str(e.event_id), msgspec.json.encode(e.data).decode()) for e in new)
        facts: dict[str, Any] = {"kind": "append", "stream_id": stream, "expected_version": expected}
        try:
            response, process = await self._record_call(
                host, facts | {"events": sent}, lambda node: _streams(node).append(stream, expected, new)
            )
        except WrongExpectedVersion as error:
            self._remember_version(stream, error.actual)
            return "not-applied"
        except ShoalError as error:
            return error.outcome
        self._remember_version(stream, int(response))
        self._own[process, stream] = int(response)
        return "applied"

    def _remember_version(self, stream: str, version: int) -> None:
        self._seen[stream] = version

    async def _read(self, host: SimNode, stream: str, consistency: Consistency) -> None:
        start = self.rng.choice((0, 0, max(0, self._seen.get(stream, 0) - 5)))
        facts = {"kind": "read", "stream_id": stream, "consistency": consistency, "after": start}
        wrote = dict(self._own)
        call = lambda node: _streams(node).read_page(stream, start, 50, consistency=_requested(consistency))  # noqa: E731
        try:
            page, process = await self._record_call(host, facts, call)
        except ShoalError:
            return
        own = wrote.get((process, stream), NO_STREAM)
        if page.version < own and not self._deletes(stream):
            self.client_network.violations.append(
                f"{self.name} read {stream} on {host.board} at {page.version}, but wrote {own} there"
            )
        if consistency == "linearizable":
            self._remember_version(stream, page.version)

    def _deletes(self, stream: str) -> bool:
        return any(o.kind == "delete" and o.stream_id == stream for o in self.client_network.operations)

    async def read_all(self, host: SimNode, consistency: Consistency) -> bool:
        """Reads across streams, and returns whether the read succeeded."""
        top = max((o.position or 0 for o in self.client_network.operations[-20:]), default=0)
        after = self.rng.choice((0, max(0, top - 10)))
        facts = {"kind": "read_all", "consistency": consistency, "after": after}
        try:
            await self._record_call(
                host,
                facts,
                lambda node: _streams(node).read_events(
                    EventFilter(), after, 50, consistency=_requested(consistency)
                ),
            )
        except ShoalError:
            return False
        return True

    async def _delete(self, host: SimNode) -> None:
        """Deletes the stream or only its oldest events. Either call is recorded as a "delete" operation."""
        work = _shorten if self.rng.random() < 0.6 else _delete
        try:
            await self._record_call(host, {"kind": "delete", "stream_id": DELETED}, work)
        except ShoalError:
            return

    async def _record_call(
        self, host: SimNode, facts: dict[str, Any], work: Callable[[Node], Awaitable[Any]]
    ) -> tuple[Any, SimProcess]:
        """Runs `work` on `host`, and records the call and its outcome in `client_network.operations`."""
        client_network = self.client_network
        number = len(client_network.operations)
        operation = Operation(
            number=number, client=self.name, node=host.board, invoked_us=client_network.now_us(), **facts
        )
        client_network.operations.append(operation)

        def note(**changes: Any) -> None:
            client_network.operations[number] = msgspec.structs.replace(operation, **changes)
            client_network.trace(f"{self.name} {host.board} {_shown(client_network.operations[number])}")

        try:
            response, process = await client_network.call_with_process(host, work)
        except StreamNotFound:
            note(completed_us=client_network.now_us(), outcome="applied", version=NO_STREAM)
            raise
        except ShoalError as error:
            conflict = {"version": error.actual} if isinstance(error, WrongExpectedVersion) else {}
            done_us = None if error.outcome == "unknown" else client_network.now_us()
            client_network.tally[f"{operation.kind} {error.outcome}"] += 1
            note(completed_us=done_us, outcome=error.outcome, error=error.code, **conflict)
            raise
        client_network.tally[f"{operation.kind} applied"] += 1
        note(completed_us=client_network.now_us(), outcome="applied", **_response_fields(operation, response))
        return response, process


def _response_fields(operation: Operation, response: Any) -> dict[str, Any]:
    if operation.kind == "append":
        events = placed(operation.events, response.first_version, response.position)
        return {"events": events, "version": int(response), "position": response.position}
    if operation.kind == "read":
        return {"events": tuple(map(place_of, response.events)), "version": response.version}
    if operation.kind == "read_all":
        return {"events": tuple(map(place_of, response.events)), "position": response.head}
    return {}


def place_of(event: Event) -> HistoryEvent:
    """Converts an event to a `HistoryEvent` for the consistency checker."""
    return HistoryEvent(
        event.stream_id, event.event_id, event.data_raw.decode(), event.version, event.position
    )


def _shown(operation: Operation) -> str:
    ids = [event.event_id for event in operation.events] if operation.kind == "append" else ""
    return (
        f"#{operation.number} {operation.kind} {operation.stream_id} {operation.consistency} {ids} "
        f"expected {operation.expected_version}: {operation.outcome} {operation.error} "
        f"version {operation.version} position {operation.position}"
    )


def _requested(consistency: Consistency) -> Consistency | None:
    """Converts `consistency` to the argument that a user would pass: None for the default, `linearizable`."""
    return None if consistency == "linearizable" else consistency


def _streams(node: Node) -> Any:
    return node.store(STORE).streams


class Consumers:
    """The consumers of one ordered subscription to all events, and the checks of what they receive."""

    def __init__(self, client_network: ClientNetwork, name: str) -> None:
        self.client_network = client_network
        self.name = name
        self.careful = False
        """Whether the consumers ack every event that they receive."""
        self.had: Counter[int] = Counter()
        self.acking: set[int] = set()
        self.holders: dict[int, tuple[str, int]] = {}
        self._latest: dict[int, tuple[int, int]] = {}
        """The term and the attempt of each event's latest delivery."""
        self.acked: list[tuple[int, int, int]] = []
        """(time, term, checkpoint) of each successful ack."""
        self.places: defaultdict[str, dict[int, int]] = defaultdict(dict)

    async def make(self, host: SimNode) -> None:
        """Creates the subscription. Raises ShoalError."""
        options = {
            "ordered": True,
            "strategy": "by_stream",
            "ack_timeout_ms": 1_000,
            "consumer_timeout_ms": 1_000,
            "max_retries": 1_000,
            "max_in_flight": 50,
            "backoff_ms": [],
        }
        await self.client_network.call(
            host, lambda node: node.store(STORE).subscriptions.create("all", None, self.name, **options)
        )

    async def has_all(self, host: SimNode) -> bool:
        """Whether the node is the leader and reports that nothing is left to deliver."""
        if host.node is None or not host.node.driver.serves:
            return False

        async def lag(node: Node) -> int:
            store = node.store(STORE)
            # Wait until this node has applied all committed entries, or the lag could be out of date.
            await store.read_barrier("leader")
            return (await store.subscriptions.stats(self.name)).lag

        try:
            left: int = await self.client_network.call(host, lag)
        except ShoalError:
            return False
        return left == 0

    async def consume(self, number: int, until: Callable[[], bool], pause_s: float) -> None:
        """Pulls and acks events, and occasionally omits an ack."""
        client_network, rng = self.client_network, random.Random(self.client_network.rng.getrandbits(64))
        consumer = f"{self.name}-{number}"
        host = rng.choice(client_network.nodes)
        received = ""
        while not until():
            await asyncio.sleep(rng.random() * 2 * pause_s)
            begun_us = client_network.now_us()
            holders = {**self.holders}
            try:
                events, term = await client_network.call(host, partial(self._pull, consumer, received))
            except NotFound:
                host = rng.choice(client_network.nodes)
                continue
            except ShoalError:
                client_network.tally["pull failed"] += 1
                host = rng.choice(client_network.nodes)
                continue
            client_network.trace(
                f"{consumer} {host.board} pulled {[e.position for e in events]} in term {term}"
            )
            self._check_invariants(events, consumer, term, begun_us, holders)
            received = events[-1].lease if events else received
            if events and (self.careful or rng.random() < 0.9):
                count = len(events) if self.careful else rng.randint(1, len(events))
                await self._ack(host, events[:count])

    async def _pull(self, consumer: str, received: str, node: Node) -> tuple[list[Delivered], int]:
        term = node.driver.term
        events = await node.store(STORE).subscriptions.pull(self.name, 20, 100, consumer, received=received)
        return events, term

    def _check_invariants(
        self,
        events: list[Delivered],
        consumer: str,
        term: int,
        begun_us: int,
        earlier_holders: dict[int, tuple[str, int]],
    ) -> None:
        settled = max((c for at, of, c in self.acked if at < begun_us and of < term), default=0)
        in_batch: set[int] = set()
        for event in events:
            # The response with an earlier delivery may arrive last, and its consumer is then not the holder.
            if (term, event.attempt) >= self._latest.get(event.position, (0, 0)):
                self._latest[event.position] = term, event.attempt
                self.holders[event.position] = consumer, term
            self.client_network.tally["delivered"] += 1
            self.had[event.position] += 1
            places = self.places[event.stream_id]
            places[event.version] = event.position
            if event.position <= settled:
                self._violated(f"{event.position} was delivered in term {term}, settled was {settled}")
            unacked = [p for v, p in places.items() if v < event.version and p not in self.acking]
            unacked = [p for p in unacked if p not in in_batch]
            in_batch.add(event.position)
            # A lease can time out after this pull was served, and the next holder's response can overtake this one.
            before = [p for p in unacked if (consumer, term) not in (self.holders[p], earlier_holders.get(p))]
            if before and event.stream_id != DELETED:
                self._violated(f"{event.stream_id}@{event.version} was delivered before {before} was acked")

    async def _ack(self, host: SimNode, events: list[Delivered]) -> None:
        client_network = self.client_network
        self.acking.update(event.position for event in events)
        leases = [event.lease for event in events]
        begun_us = client_network.now_us()

        async def ack(node: Node) -> tuple[int, int]:
            term = node.driver.term
            return await node.store(STORE).subscriptions.ack_leases(self.name, leases), term

        try:
            checkpoint, term = await client_network.call(host, ack)
        except LeaseExpired:
            client_network.tally["lease expired"] += 1
            return
        except ShoalError:
            client_network.tally["ack failed"] += 1
            return
        client_network.tally["acked"] += 1
        known = max((c for at, _, c in self.acked if at < begun_us), default=0)
        if checkpoint < known:
            self._violated(f"the checkpoint went back from {known} to {checkpoint}")
        self.acked.append((client_network.now_us(), term, checkpoint))

    def _violated(self, text: str) -> None:
        self.client_network.violations.append(f"subscription {self.name}: {text}")


async def _delete(node: Node) -> None:
    await _streams(node).delete(DELETED, force=True)


async def _shorten(node: Node) -> None:
    await _streams(node).scavenge(DELETED, keep_versions=2, require_snapshot=False)
