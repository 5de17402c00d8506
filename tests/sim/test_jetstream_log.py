"""Simulates nodes that share a JetStream log, with late, lost and repeated messages. Each run has a seed."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from types import ModuleType

import pytest

from shoal.cluster import handover
from shoal.cluster.handover import Handover
from shoal.errors import StorageError
from shoal.jetstream import log as log_module
from shoal.jetstream.log import Committed, Fetch, Heartbeat, JetStreamLog, Outcome, Publish, ReadIndex
from shoal.jetstream.records import LogLost, Record, RecordKind, Replay, decode, encode
from shoal.peers.fitness import Fitness
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.store.common.ports import Proposed, Superseded
from tests.support.simulation.seeds import FIRST_SEED, quick_first

FAULTS_MS = 30_000
BOUND_MS = 30_000
"""How soon the healthy nodes must work beside nodes whose faults never end."""
STEADY_MS = 15_000
"""For how long they must then have each append committed within `APPEND_MS`."""
APPEND_MS = 2_000


class SimulatedNode:
    """One run of a simulated node, from start to exit. The list `entries` stands in for its journal."""

    def __init__(self, world: World, name: str, entries: list[Entry]) -> None:
        self.world, self.name, self.entries = world, name, entries
        replay, last = Replay(len(entries), entries[-1].term if entries else 0), None
        if entries:
            last = decode(world.stream[len(entries) - 1])
            replay.compare_last(last, entries[-1])
        self.log = world.make_log(name, replay, last, world.random, world.now)
        self.log.part_bytes = 8
        self.paused_until = self.cut_until = 0
        self.step(self.tick)

    def step(self, change: Callable[[int], object]) -> None:
        world = self.world
        if world.nodes.get(self.name, self) is not self:
            return
        if world.now < self.paused_until:
            world.at(self.paused_until + world.random.randrange(5), partial(self.step, change))
            return
        change(world.now)
        while self.log.actions:
            self.perform(self.log.actions.popleft())
        if self.log.serves:
            assert world.leaders.setdefault(self.log.replay.term, self) is self
        if self.log.has_lease(world.now):
            assert len(self.entries) >= world.acknowledged, "a read under a lease is stale"

    def tick(self, now: int) -> None:
        self.log.tick(now, listening=True)
        self.log.append_barrier(now)
        self.world.at(now + 50, partial(self.step, self.tick))

    def perform(self, action: object) -> None:
        world = self.world
        match action:
            case Publish(record) if world.now < self.cut_until:
                refuse = partial(self.log.refused, record.id, "undelivered", "disconnected")
                world.at(world.now, partial(self.step, refuse))
            case Publish(record, expected):
                world.publish(self, record, expected)
            case Fetch(sequence):
                world.send(self, partial(world.fetch, self, sequence))
            case Heartbeat():
                world.send(self, partial(world.beat, action))
            case Committed(entries):
                for entry in entries:
                    self.entries.append(entry)
                    assert entry.index == len(self.entries)
                    assert world.entries.setdefault(entry.index, entry) == entry
                    # An entry counts as acknowledged once any node sees it committed, because followers also respond to
                    # clients.
                    if entry.kind == Kind.NORMAL:
                        world.acknowledged = max(world.acknowledged, entry.index)
            case Outcome(done, result) | ReadIndex(done, result):
                done(result)


class World:
    """The simulated NATS stream, network, three nodes and their clients."""

    def __init__(self, seed: int, make_log: type[JetStreamLog] = JetStreamLog) -> None:
        self.random, self.make_log = Random(seed), make_log
        self.now = self.acknowledged = self.full_until = 0
        self.events: list[tuple[int, int, Callable[[], object]]] = []
        self.numbers = itertools.count()
        self.stream: list[bytes] = []
        self.entries: dict[int, Entry] = {}
        self.leaders: dict[int, SimulatedNode] = {}
        self.outcomes: dict[bytes, object] = {}
        self.waiting: dict[int, SimulatedNode] = {}
        self.nodes: dict[str, SimulatedNode] = {}
        for name in "abc":
            self.nodes[name] = SimulatedNode(self, name, [])

    def at(self, time: int, event: Callable[[], object]) -> None:
        heapq.heappush(self.events, (time, next(self.numbers), event))

    def send(self, node: SimulatedNode, arrive: Callable[[], object]) -> None:
        chance = self.random.random() if self.now < FAULTS_MS else 1
        if chance > 0.08 and self.now >= node.cut_until:
            self.at(self.now + self.random.randrange(3_000 if chance < 0.14 else 10), arrive)

    def respond(self, node: SimulatedNode, change: Callable[[int], object]) -> None:
        self.send(node, partial(node.step, change))

    def broadcast(self, change_of: Callable[[JetStreamLog], Callable[[int], object]]) -> None:
        for node in self.nodes.values():
            self.respond(node, change_of(node.log))

    def beat(self, heartbeat: Heartbeat) -> None:
        self.broadcast(lambda log: partial(log.on_heartbeat, heartbeat))

    def publish(self, node: SimulatedNode, record: Record, expected: int) -> None:
        self.send(node, partial(self.store, node, record, expected))

    def store(self, node: SimulatedNode, record: Record, expected: int) -> None:
        if self.now < self.full_until or expected != len(self.stream):
            why = "full" if self.now < self.full_until else "sequence"
            self.respond(node, partial(node.log.refused, record.id, why, why))
        else:
            self.append(encode(record))
            self.respond(node, partial(node.log.acknowledged, record.id, len(self.stream)))

    def append(self, body: bytes) -> None:
        self.stream.append(body)
        self.broadcast(lambda log: partial(log.received, len(self.stream), decode(body)))

    def fetch(self, node: SimulatedNode, sequence: int) -> None:
        stale = self.stream[: max(0, len(self.stream) - self.random.choice([0, 0, 0, 2]))]
        bodies = stale[sequence - 1 :][:20]

        def receive(now: int) -> None:
            for place, body in enumerate(bodies):
                node.log.received(sequence + place, decode(body), now)
            node.log.fetched(now, more=bool(bodies))

        self.respond(node, receive)

    def request(self, node: SimulatedNode, now: int) -> None:
        number, acknowledged = next(self.numbers), self.acknowledged
        payload = b"%d" % number + bytes(self.random.choice([0, 0, 0, 20]))

        def proposed(outcome: object) -> None:
            del self.waiting[number]
            self.outcomes[payload] = outcome

        def answered(index: int) -> None:
            del self.waiting[number]
            assert index == -1 or index >= acknowledged, "a read is stale"

        self.waiting[number] = node
        # The last requests are always appends, because `run` expects one to succeed then.
        if self.random.random() < 0.4 or now >= FAULTS_MS + 8_800:
            node.log.propose(RecordKind.ENTRY, payload, proposed, now)
        else:
            node.log.read(answered, now, confirmed=self.random.random() < 0.5)

    def break_something(self) -> None:
        random = self.random
        node = random.choice([n for n in self.nodes.values() if n.log.serves] + [*self.nodes.values()][:2])
        match random.randrange(8):
            case 0:
                node.paused_until = self.now + random.randrange(4_000)
            case 1:
                node.cut_until = self.now + random.randrange(4_000)
            case 2:
                self.restart(node.name)
            case 3:
                node.step(partial(node.log.release, random.choice([None, *self.nodes]), lambda _: None))
            case 4:
                self.full_until = self.now + random.randrange(500)
            case 5:
                self.append(b"from another program")
            case 7:
                node.log.part_bytes = random.choice([2, 8, 30])
            case 6 if self.leaders:
                self.append(encode(Record(RecordKind.ENTRY, max(self.leaders) - 1, 7, data=b"outdated")))

    def restart(self, name: str) -> None:
        entries = self.nodes.pop(name).entries
        self.nodes[name] = SimulatedNode(
            self, name, entries[: max(0, len(entries) - self.random.randrange(5))]
        )

    def plan(self, faults_from: int, requests_until: int) -> None:
        for time in range(faults_from, FAULTS_MS, 1_500):
            self.at(time + self.random.randrange(1_500), self.break_something)
        for time in range(faults_from, requests_until, 80):
            self.at(time, self.ask_the_leaders)

    def run_until(self, time: int) -> None:
        while self.now < time:
            self.now, _, event = heapq.heappop(self.events)
            event()

    def run(self) -> None:
        self.plan(0, FAULTS_MS + 9_000)
        self.run_until(FAULTS_MS + 8_000)
        before = self.acknowledged
        self.run_until(FAULTS_MS + 10_000)
        assert self.acknowledged > before, "nothing is appended after the faults have ended"
        assert not set(self.waiting.values()) & set(self.nodes.values()), "a request has no response"
        assert {len(node.entries) for node in self.nodes.values()} == {len(self.stream)}
        self.check_outcomes()

    def check_outcomes(self) -> None:
        stored = Counter(entry.data for entry in self.entries.values() if entry.kind == Kind.NORMAL)
        assert set(stored.values()) == {1}
        assert b"outdated" not in stored
        for payload, outcome in self.outcomes.items():
            if isinstance(outcome, Proposed):
                assert self.entries[outcome.index] == Entry(outcome.index, outcome.term, Kind.NORMAL, payload)
            else:
                assert payload not in stored, "a refused entry is stored"

    def ask_the_leaders(self) -> None:
        for node in self.nodes.values():
            if node.log.serves:
                node.step(partial(self.request, node))


@pytest.mark.slow
@pytest.mark.parametrize("count", quick_first([4, 100]))
def test_outcomes_and_reads_are_true_under_faults(count: int) -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + count):
        try:
            World(seed).run()
        except (AssertionError, LogLost) as error:
            error.add_note(f"seed {seed}")
            raise


LASTING_FAULTS = (
    *("frozen", "deaf", "mute", "hears no heartbeats", "may not append"),
    *("slow link", "flapping link", "flapping process", "crashing"),
)


class LivenessWorld(World):
    """After random faults, NATS and one or two nodes become healthy. The leader gets `fault` for good.

    The majority that a commit needs is among the servers of NATS, so one healthy node must be enough.
    """

    def __init__(self, seed: int, fault: str) -> None:
        self.fault = fault
        self.lasting: dict[str, str] = {}
        super().__init__(seed)
        self.delay_ms = self.random.choice([400, 800, 1_400])
        self.bad_ms, self.good_ms = (
            self.random.choice([500, 900, 2_000, 5_000]),
            self.random.choice([100, 1_000]),
        )
        self.began = 0
        self.trips_ms: dict[SimulatedNode, int] = {}
        self.handovers: dict[SimulatedNode, Handover] = {}
        self.heard: defaultdict[SimulatedNode, dict[str, tuple[int, Fitness]]] = defaultdict(dict)
        self.at(0, self.exchange_statuses)

    def send(self, node: SimulatedNode, arrive: Callable[[], object]) -> None:
        if self.lasting.get(node.name) != "mute":
            self.carry(node, arrive)

    def respond(self, node: SimulatedNode, change: Callable[[int], object]) -> None:
        if self.lasting.get(node.name) != "deaf":
            self.carry(node, partial(node.step, change))

    def carry(self, node: SimulatedNode, arrive: Callable[[], object]) -> None:
        match self.lasting.get(node.name):
            case "slow link":
                # A sudden delay would look like silence, and end the term.
                self.at(self.now + min(self.delay_ms, (self.now - self.began) // 4), arrive)
            case "flapping link":
                self.at(self.now + max(0, self.bad_ms - self.now % (self.bad_ms + self.good_ms)), arrive)
            case _:
                super().send(node, arrive)

    def beat(self, heartbeat: Heartbeat) -> None:
        for node in self.nodes.values():
            if self.lasting.get(node.name) != "hears no heartbeats":
                self.respond(node, partial(node.log.on_heartbeat, heartbeat))

    def publish(self, node: SimulatedNode, record: Record, expected: int) -> None:
        if self.lasting.get(node.name) != "may not append":
            super().publish(node, record, expected)

    def exchange_statuses(self) -> None:
        for node in self.nodes.values():
            node.step(partial(self.watch_speed, node))
        self.at(self.now + handover.TICK_MS, self.exchange_statuses)

    def watch_speed(self, node: SimulatedNode, now: int) -> None:
        """Do what `JetStreamNode` does once a second: broadcast a status, and give way to a quicker node."""
        own = self.handovers.setdefault(node, Handover(now))
        own.tick(now, trip_ms=self.trips_ms.get(node, 0))
        for other in self.nodes.values():
            self.send(node, partial(self.respond, other, partial(self.hear, other, node, own.fitness, now)))
        offers = {name: fitness for name, (at, fitness) in self.heard[node].items() if now - at < 2_500}
        if successor := own.successor(offers if node.log.serves else {}):
            node.log.release(successor, lambda _: None, now)

    def hear(self, node: SimulatedNode, sender: SimulatedNode, fitness: Fitness, sent: int, now: int) -> None:
        if node is sender:
            self.trips_ms[node] = now - sent
        else:
            self.heard[node][sender.name] = now, fitness

    def strike(self, name: str) -> None:
        """Let the faults of a process begin, and return again and again."""
        match self.lasting[name]:
            case "frozen":
                self.nodes[name].paused_until = 2**62
            case "flapping process":
                self.nodes[name].paused_until = self.now + self.bad_ms
            case "crashing":
                self.restart(name)
        self.at(self.now + self.bad_ms + self.good_ms, partial(self.strike, name))

    def run(self) -> None:
        self.plan(FAULTS_MS - 6_000, FAULTS_MS)
        # Some runs begin while the random faults still have their effect.
        self.run_until(FAULTS_MS + self.random.choice([0, 6_000, 6_000]))
        leader, second, third = sorted(self.nodes, key=lambda name: not self.nodes[name].log.serves)
        self.began, self.lasting = self.now, {leader: self.fault}
        if self.random.random() < 0.5:
            self.lasting[second] = self.random.choice(LASTING_FAULTS)
        for node in self.nodes.values():
            node.log.part_bytes = 1_024  # With tiny parts, the waiting entries alone would outlast the bound.
        for name in self.lasting:
            self.strike(name)
        steady = self.now
        while self.now < steady + STEADY_MS:
            if not self.commits(self.nodes[third]):
                steady = self.now
            assert steady < self.began + BOUND_MS, f"a healthy node cannot append beside {self.lasting}"
        self.check_outcomes()

    def commits(self, node: SimulatedNode) -> bool:
        """Append once through `node`, which forwards to its leader, and wait until `node` has read the entry."""
        payload, deadline = b"%d" % next(self.numbers), self.now + APPEND_MS
        if (name := node.log.leader) is not None:
            log = self.nodes[name].log
            propose = partial(
                log.propose, RecordKind.ENTRY, payload, partial(self.outcomes.__setitem__, payload)
            )
            self.send(node, partial(self.respond, self.nodes[name], propose))
        read = len(node.entries)
        while self.now < deadline:
            self.run_until(self.now + 200)
            if any(entry.data == payload for entry in node.entries[read:]):
                return True
        return False


@pytest.mark.parametrize("count", quick_first([1, 60]))
@pytest.mark.parametrize("fault", LASTING_FAULTS)
def test_a_healthy_node_appends_while_the_faults_of_others_continue(fault: str, count: int) -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + count):
        try:
            LivenessWorld(seed, fault).run()
        except (AssertionError, LogLost) as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.parametrize(
    ("module", "limit", "fault"),
    [(log_module, "STALLED_MS", "may not append"), (handover, "SLOW_MS", "slow link")],
)
def test_the_simulation_finds_a_leader_that_never_gives_way(
    monkeypatch: pytest.MonkeyPatch, module: ModuleType, limit: str, fault: str
) -> None:
    def run_seeds() -> None:
        for seed in range(20):
            LivenessWorld(seed, fault).run()

    monkeypatch.setattr(module, limit, 10**9)
    with pytest.raises(AssertionError, match="a healthy node cannot append"):
        run_seeds()


class BelievesWrongSequence(JetStreamLog):
    def refused(self, record_id, why, reason, now_ms) -> None:
        if why == "sequence" and (write := self._in_flight(record_id)) is not None:
            self._write = None
            self._complete_reads(write.reads, -1)
            self._report(write.proposal, Superseded(0))
        super().refused(record_id, why, reason, now_ms)


class BelievesFull(JetStreamLog):
    def _publish(self, write, now_ms) -> None:
        super()._publish(write, now_ms)
        write.open_attempts = 1


class ReadsWithoutBarrier(JetStreamLog):
    def read(self, done, now_ms, **_) -> None:
        done(self.replay.index if self.serves else -1)


class KeepsLeaseDuringWrite(JetStreamLog):
    def has_lease(self, now_ms) -> bool:
        return self.serves and now_ms < self._lease_ms


def run_until_failure(make_log: type[JetStreamLog]) -> None:
    for seed in range(50):
        World(seed, make_log).run()


@pytest.mark.parametrize(
    ("broken", "finding"),
    quick_first(
        [
            (BelievesWrongSequence, "a refused entry is stored|stale"),
            (BelievesFull, "a refused entry is stored|stale"),
            (ReadsWithoutBarrier, "a read is stale"),
            (KeepsLeaseDuringWrite, "stale"),
        ]
    ),
)
def test_the_simulation_finds_a_broken_rule(broken: type[JetStreamLog], finding: str) -> None:
    with pytest.raises(AssertionError, match=finding):
        run_until_failure(broken)


@pytest.mark.slow
def test_the_simulation_finds_a_lease_that_outlasts_the_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "LEASE_MS", 3_000)
    with pytest.raises(AssertionError, match="stale"):
        run_until_failure(JetStreamLog)


@pytest.mark.parametrize(
    "record",
    [
        Record(RecordKind.ENTRY, 1, 9, previous=8),
        Record(RecordKind.ENTRY, 2, 9),
        Record(RecordKind.CLAIM, 3, 9),
    ],
)
def test_a_record_of_another_history_is_not_applied(record: Record) -> None:
    replay = Replay(0, 0)
    replay.add(Record(RecordKind.CLAIM, 1, 7))
    with pytest.raises(LogLost):
        replay.add(record)


def test_a_new_term_forgets_the_entries_that_only_an_earlier_leader_had() -> None:
    log = JetStreamLog("a", Replay(0, 0), None, Random(0), 0)
    log.on_heartbeat(Heartbeat("of a lost stream", 5, 1_000), 0)
    log.received(1, Record(RecordKind.CLAIM, 1, 7, data=b"b"), 0)
    assert log.known == 1


def test_a_damaged_message_is_refused_skipped_or_decoded_without_loss() -> None:
    random, whole = Random(FIRST_SEED), encode(Record(RecordKind.ENTRY, 1, 7, 6, b"data", 1, 3))
    for _ in range(2_000):
        body = bytearray(whole)
        body[random.randrange(len(body))] = random.randrange(256)
        damaged = bytes(body[: random.randrange(2 * len(body))])
        with suppress(StorageError):
            record = decode(damaged)
            assert damaged[:6] != whole[:6] if record is None else encode(record) == damaged
