"""A deterministic simulation of Raft cores with network faults, disk faults, clock drift and membership changes.

`invariants.Invariants` checks safety at every step. The module `faults` drives a run: it injects faults, repairs
them, and checks that the cluster makes progress.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from random import Random

from msgspec import structs

from shoal.raft.entry_ids import next_term
from shoal.raft.errors import ChangeRefused, NotLeader
from shoal.raft.log import Configuration, HardState, Kind
from shoal.raft.membership import with_learner, with_voter, without
from shoal.raft.messages import Entry, Message, Ready
from shoal.raft.node import RaftNode
from shoal.raft.state import Own
from tests.support.raft import transcript
from tests.support.raft.cluster import Journal, configuration, founding, incarnation, member
from tests.support.raft.invariants import Invariants

SPARE = "XY"


@dataclass
class SimBoard:
    """A simulated board: the contents of its disk, and its node unless the board is down."""

    name: str
    journal: Journal
    rate: float = 1.0
    offset_ms: int = 0
    generation: int = 1
    """Increases each time the data directory is wiped."""
    node: RaftNode | None = None
    boot: int = 0
    """The number of starts. Callbacks that were scheduled before the last start are dropped."""
    writing: Ready | None = None
    hung_until_ms: int = 0
    applied: int = 0
    synced: int = 0
    """The last index that is durable in the databases."""
    proposals: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """Proposals that wait for their commit, by index and term."""
    reads: dict[int, int] = field(default_factory=dict)
    """Maps each pending read to the lowest read index that would be correct for it."""
    wake_ms: int = -1

    def clock(self, now_ms: int) -> int:
        return self.offset_ms + int(now_ms * self.rate)


class Simulation:
    """One simulated run of a cluster."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None = None) -> None:
        self.random = Random(seed)
        self.now_ms = 0
        self._trace = trace
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._order = count()
        self._ids = count(1)
        self.invariants = Invariants()
        self.cuts: set[tuple[str, str]] = set()
        self.loss = self.random.choice((0.0, 0.02, 0.15))
        self.twice = self.random.choice((0.0, 0.05))
        self.trip_ms = self.random.choice((15, 15, 150))
        self.crash_probability = self.random.choice((0.0, 0.3))
        """The probability of a power cut around the time that a node saves its term or vote."""
        self.preferred_timeout_ms = self.random.choice((300, 300, 1_000))
        self.faulty = True
        names = self.random.choice(("ABC", "ABC", "ABCDE"))
        witness = len(names) == 3 and self.random.random() < 0.25
        founders = configuration("AB", witnesses="C") if witness else configuration(names)
        self.boards: dict[str, SimBoard] = {}
        self.invariants.created(founding(founders), 0)
        self.invariants.commit(founding(founders), 1)
        for name in names + SPARE:
            entries = [founding(founders)] if name in names else []
            board = SimBoard(name, Journal(entries, HardState(len(entries))))
            board.rate = self.random.uniform(0.9, 1.1)
            board.offset_ms = self.random.randrange(1_000_000)
            board.applied = board.synced = len(entries)
            self.boards[name] = board
            self.start(board)

    # -- events ----------------------------------------------------------------------------------

    def after(self, ms: float, do: Callable[[], None]) -> None:
        heappush(self._events, (self.now_ms + max(0, round(ms)), next(self._order), do))

    def note(self, line: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.now_ms:>6} {line}")

    def run_until(self, end_ms: int, done: Callable[[], bool] = lambda: False) -> bool:
        """Run events until `end_ms` or until `done` returns true, and return the result of `done`."""
        while self._events and self._events[0][0] <= end_ms:
            self.now_ms, _, do = heappop(self._events)
            do()
            if done():
                return True
        self.now_ms = end_ms
        return done()

    # -- starting and stopping -------------------------------------------------------------------

    def start(self, board: SimBoard) -> None:
        if board.node is not None:
            return
        board.boot, board.wake_ms = board.boot + 1, -1
        board.applied = board.synced
        own = Own(board.name, incarnation(board.name, board.generation))
        random = Random(self.random.getrandbits(32))
        begin = board.journal.start(board.applied)
        # One board in four runs an earlier release, which counts its terms.
        terms = (
            {"next_term": lambda term: next_term(term, random.randbytes(2))} if random.randrange(4) else {}
        )
        board.node = RaftNode(
            own, begin, board.journal.hard_state, random=random, now_ms=board.clock(self.now_ms), **terms
        )
        board.node.set_preferred_timeout(self.preferred_timeout_ms)
        self.note(f"{board.name} starts: log to {board.journal.last_index}, applied {board.applied}")
        self.process_ready(board)

    def crash(self, board: SimBoard) -> None:
        """Simulate a power cut. If a write is in progress, any prefix of its records may survive on disk."""
        if board.node is None:
            return
        if board.writing is not None:
            self._tear(board, board.writing)
        board.node, board.writing, board.hung_until_ms = None, None, 0
        board.proposals.clear()
        board.reads.clear()
        self.note(f"{board.name} is down")

    def _tear(self, board: SimBoard, ready: Ready) -> None:
        kept = self.random.randrange(len(ready.entries) + 2)
        if kept:
            entries = ready.entries[: kept - 1] if ready.hard_state else ready.entries[:kept]
            self._write(board, structs.replace(ready, entries=entries))

    def _write(self, board: SimBoard, ready: Ready) -> None:
        self.invariants.written(board.name, board.journal, ready.entries)
        board.journal.write(ready)

    def wipe(self, board: SimBoard) -> None:
        """Restart the node with an empty data directory, which makes it a new member."""
        self.crash(board)
        board.journal, board.generation, board.applied, board.synced = Journal(), board.generation + 1, 0, 0
        self.start(board)

    # -- the driver's work -----------------------------------------------------------------------

    def process_ready(self, board: SimBoard) -> None:
        node = board.node
        assert node is not None
        self.invariants.poll(board.name, node, self.boards)
        while (ready := node.ready()) is not None:
            self._process(board, ready)
            self.invariants.poll(board.name, node, self.boards)
        self._set_timer(board, node)

    def _process(self, board: SimBoard, ready: Ready) -> None:
        for to, message in ready.messages:
            self.send(board.name, to, message)
        if ready.must_persist:
            assert board.writing is None, "two writes at once"
            board.writing = ready
            self.later(board, self._disk_ms(board), lambda: self._persisted(board, ready))
            if ready.hard_state and self.faulty and self.random.random() < self.crash_probability:
                self.later(board, self.random.randrange(15), lambda: self.crash(board))
                self.after(self.random.randrange(15, 60), lambda: self.start(board))
        for entry in ready.committed:
            self._apply(board, entry)
        for state in ready.reads:
            self.invariants.read(board.name, board.reads.pop(state.read_id), state.index)
        for to, index in ready.fetch:
            self.later(
                board, self.random.randrange(20), lambda to=to, index=index: self._fetch(board, to, index)
            )
        if ready.behind is not None:
            source = self.boards[ready.behind]
            self.later(board, self.random.randrange(50, 800), lambda: self._install(board, source))

    def later(self, board: SimBoard, ms: float, do: Callable[[], None]) -> None:
        """Schedule a callback that is dropped if the board crashes first."""
        boot = board.boot

        def resume() -> None:
            if board.node is not None and board.boot == boot:
                do()

        self.after(ms, resume)

    def _disk_ms(self, board: SimBoard) -> int:
        usual = self.random.randrange(8) if self.random.random() < 0.9 else self.random.randrange(200)
        return max(usual, board.hung_until_ms - self.now_ms)

    def _persisted(self, board: SimBoard, ready: Ready) -> None:
        assert board.node is not None
        board.writing = None
        self._write(board, ready)
        for to, message in ready.after:
            self.send(board.name, to, message)
        board.node.advance(ready, board.clock(self.now_ms))
        self.process_ready(board)

    def _apply(self, board: SimBoard, entry: Entry) -> None:
        self.invariants.applied(board.name, board.journal, board.applied, entry)
        board.applied = entry.index
        if self.random.random() < 0.3:
            board.synced = entry.index
        if board.proposals.pop((entry.index, entry.term), None) == entry.data:
            self.invariants.acknowledged(entry)
        if entry.kind == Kind.CONFIGURATION:
            self.after(self.random.randrange(5_000), self._wipe_removed)

    def _fetch(self, board: SimBoard, to: str, index: int) -> None:
        assert board.node is not None
        entries = board.journal.from_index(index, self.random.randrange(1, 50))
        board.node.fetched(to, entries, board.clock(self.now_ms))
        self.process_ready(board)

    def _install(self, board: SimBoard, source: SimBoard) -> None:
        """Install a snapshot of the source's databases and restart from it (paper, figure 13)."""
        index = source.synced
        if source.node is None or index <= board.applied:
            return
        term = self.invariants.committed[index].term
        self.crash(board)
        journal = board.journal
        if (
            board.journal.first_index <= index <= journal.last_index
            and journal.from_index(index)[0].term == term
        ):
            journal.drop(index + 1)
        else:
            journal.entries, journal.first_index, journal.previous_term = [], index + 1, term
        journal.configuration = self.invariants.configuration_at(index)
        board.synced = index
        self.note(f"{board.name} has a snapshot of {source.name} to {index}/{term}")
        self.start(board)

    def compact(self, board: SimBoard) -> None:
        first = self.random.randrange(1, board.synced + 2)
        if board.node is not None and board.writing is None and first > board.journal.first_index:
            board.journal.drop(first)
            board.node.dropped(first)
            self.note(f"{board.name} keeps its log from {first} on")

    # -- time and messages -----------------------------------------------------------------------

    def _set_timer(self, board: SimBoard, node: RaftNode) -> None:
        wait_ms = (node.deadline_ms() - board.clock(self.now_ms)) / board.rate
        due_ms = self.now_ms + max(0, round(wait_ms)) + 1
        if due_ms < self.now_ms + 10**6 and not self.now_ms < board.wake_ms <= due_ms:
            board.wake_ms = due_ms
            self.later(board, due_ms - self.now_ms, lambda: self._wake(board))

    def _wake(self, board: SimBoard) -> None:
        node, now_ms = board.node, board.clock(self.now_ms)
        assert node is not None
        board.wake_ms = -1
        if node.deadline_ms() <= now_ms:
            node.handle_deadline(now_ms)
        self.process_ready(board)

    def send(self, sender: str, to: str, message: Message) -> None:
        if to not in self.boards or (sender, to) in self.cuts:
            return
        lost = self.faulty and self.random.random() < self.loss
        if self._trace is not None:
            self.note(f"{sender} -> {to}  {transcript.format_message(message)}{'  (lost)' if lost else ''}")
        for _ in range(0 if lost else 2 if self.faulty and self.random.random() < self.twice else 1):
            slow = self.faulty and self.random.random() < 0.03
            delay_ms = self.random.randrange(3_000) if slow else self.random.randrange(1, self.trip_ms)
            self.after(delay_ms, lambda: self._arrive(sender, to, message))

    def _arrive(self, sender: str, to: str, message: Message) -> None:
        board = self.boards[to]
        if board.node is not None and (sender, to) not in self.cuts:
            board.node.step(sender, message, board.clock(self.now_ms))
            self.process_ready(board)

    # -- clients ---------------------------------------------------------------------------------

    def up(self) -> list[SimBoard]:
        return [board for board in self.boards.values() if board.node is not None]

    def leaders(self) -> list[tuple[SimBoard, RaftNode]]:
        return [(b, b.node) for b in self.up() if b.node is not None and b.node.role == "leader"]

    def propose(self) -> None:
        for board, node in self.leaders():
            data = f"command {next(self._ids)}".encode() * self.random.choice((1, 1, 1, 5_000))
            try:
                index = node.propose(data, board.clock(self.now_ms))
            except NotLeader:
                continue
            board.proposals[index, node.term] = data
            self.process_ready(board)

    def read(self) -> None:
        board = self.random.choice(list(self.boards.values()))
        if board.node is not None:
            number = next(self._ids)
            board.reads[number] = self.invariants.acknowledged_to
            board.node.read_index(number, board.clock(self.now_ms))
            self.process_ready(board)

    def change_members(self) -> None:
        for board, node in self.leaders():
            try:
                node.propose_configuration(self._next_members(node.configuration), board.clock(self.now_ms))
            except (NotLeader, ChangeRefused) as refusal:
                self.note(f"{board.name} does not change the members: {refusal}")
                continue
            self.note(f"{board.name} changes the members: {transcript.members(node.configuration)}")
            self.process_ready(board)

    def _next_members(self, before: Configuration) -> Configuration:
        voters = [m.node_id for m in before.members if m.voter]
        learners = [m.node_id for m in before.members if not m.voter]
        non_members = [
            b
            for b in self.boards.values()
            if b.name not in voters + learners and not self.invariants.was_removed(b.name, b.generation)
        ]
        chance = self.random.random()
        if learners and chance < 0.5:
            return with_voter(before, self.random.choice(learners))
        if non_members and (chance < 0.7 or len(voters) < 3):
            new = self.random.choice(non_members)
            return with_learner(before, member(new.name, generation=new.generation))
        full = [m.node_id for m in before.members if m.voter and not m.witness]
        leaving = learners if len(voters) < 3 or len(full) < 3 else voters + learners
        if not leaving:
            raise ChangeRefused("no member can be removed")
        return without(before, self.random.choice(leaving))

    def _wipe_removed(self) -> None:
        """Wipe the data directory of every member that the last committed configuration has removed."""
        for board in self.boards.values():
            if self.invariants.was_removed(board.name, board.generation):
                self.note(f"{board.name} is wiped")
                self.wipe(board)
