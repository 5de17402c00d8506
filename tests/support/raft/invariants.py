"""The safety invariants that must hold in every run of a Raft cluster (paper, figure 3)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from shoal.raft.log import Configuration, Kind
from shoal.raft.messages import Entry
from shoal.raft.node import RaftNode
from tests.support.raft.cluster import Journal, decode, incarnation


class Disk(Protocol):
    """The parts of a simulated board that the invariants inspect."""

    journal: Journal
    generation: int
    node: RaftNode | None


class Invariants:
    """Checks every step of every node. The message of an AssertionError begins with the violated invariant."""

    def __init__(self) -> None:
        self.leaders: dict[int, str] = {}
        self.committed: dict[int, Entry] = {}
        self._committed_in: dict[int, int] = {}
        self._configurations: list[tuple[int, Configuration]] = []
        self.last = 0
        self.acknowledged_to = 0
        self._acknowledged: list[Entry] = []
        self._known: dict[tuple[int, int], tuple[Entry, int]] = {}
        self._leading: dict[str, tuple[int, int]] = {}
        """The term and generation of each node that was a leader when it was last checked."""
        self.reads = 0

    # -- writes ----------------------------------------------------------------------------------

    def created(self, entry: Entry, before: int) -> None:
        """Record a log entry, and check Raft's Log Matching property. `before` is the term of the preceding entry."""
        known = self._known.setdefault((entry.index, entry.term), (entry, before))
        assert known == (entry, before), (
            f"log matching: {entry.index}/{entry.term} is {known}, but also {entry} after term {before}"
        )

    def written(self, name: str, journal: Journal, entries: Sequence[Entry]) -> None:
        """Check that a journal write keeps the Log Matching property (Raft 5.3) and all committed entries."""
        if not entries:
            return
        before = term_at(journal, entries[0].index - 1)
        for entry in entries:
            assert before is not None, f"log matching: {name} writes {entry.index} after a gap"
            self.created(entry, before)
            before = entry.term
        for index in range(entries[0].index, journal.last_index + 1):
            agreed = self.committed.get(index)
            assert agreed is None or not holds(journal, agreed) or agreed in entries, (
                f"committed entries stay: {name} replaces {index}"
            )

    # -- leaders and commits ---------------------------------------------------------------------

    def poll(self, name: str, node: RaftNode, boards: Mapping[str, Disk]) -> None:
        """Check the invariants after a step of one node."""
        generation = boards[name].generation
        if node.role == "leader":
            leader = self.leaders.setdefault(node.term, name)
            assert leader == name, f"election safety: {leader} and {name} lead in term {node.term}"
            if self._leading.get(name) != (node.term, generation):
                self._complete(name, node)
            self._leading[name] = (node.term, generation)
        if name in self._leading and self._leading[name][1] == generation:
            self._count(name, node, boards)
        if node.role != "leader":
            self._leading.pop(name, None)
        # A hello may be of any age, so an old mark must pass as well as the latest.
        for index in (self.last, self.last // 2, node.log.commit):
            if (entry := self.committed.get(index)) is not None:
                assert not node.log.contradicts(index, entry.term), f"false fork: {name} at entry {index}"

    def _count(self, name: str, node: RaftNode, boards: Mapping[str, Disk]) -> None:
        """Record the entries that a leader has newly committed, even if it stepped down directly afterwards."""
        term, _ = self._leading[name]
        while self.last < node.log.commit:
            entry = (node.log.from_index(self.last + 1, 1) or [None])[0]
            assert entry is not None, f"{name} commits {self.last + 1} and does not have it"
            self._held_by_a_quorum(name, node, entry, boards)
            self.commit(entry, term)
            for board_name, board in boards.items():
                other = board.node
                if other is not None and other.role == "leader" and other.term > term:
                    self._complete(board_name, other)

    def commit(self, entry: Entry, term: int) -> None:
        """Record that the leader of `term` has committed the entry."""
        self.last = entry.index
        self.committed[entry.index] = entry
        self._committed_in[entry.index] = term
        if entry.kind == Kind.CONFIGURATION:
            self._configurations.append((entry.index, decode(entry)))

    def _complete(self, name: str, node: RaftNode) -> None:
        """Check that a leader has all entries committed in earlier terms (leader completeness, 5.4.3)."""
        for index in range(max(1, node.log.first_index - 1), self.last + 1):
            if self._committed_in[index] < node.term:
                assert node.log.term_at(index) == self.committed[index].term, (
                    f"leader completeness: {name} leads in term {node.term} without {index}"
                )

    def _held_by_a_quorum(self, name: str, node: RaftNode, entry: Entry, boards: Mapping[str, Disk]) -> None:
        """Check that a committed entry is on the disks of a majority of the leader's configuration."""
        having = 0
        for member in node.configuration.members:
            board = boards[member.node_id]
            same = incarnation(member.node_id, board.generation) == member.incarnation
            having += member.voter and same and holds(board.journal, entry)
        # Only the entry at the commit index needs a quorum. Earlier entries commit with it (5.4.2).
        assert having >= node.configuration.quorum or entry.index < node.log.commit, (
            f"durable on a quorum: {name} commits {entry.index} in term {node.term}, which {having} hold"
        )

    def was_removed(self, name: str, generation: int) -> bool:
        """Returns whether the node was once a member but is not in the last committed configuration."""
        known = [
            any(
                (m.node_id, m.incarnation) == (name, incarnation(name, generation))
                for m in configuration.members
            )
            for _, configuration in self._configurations
        ]
        return any(known) and not known[-1]

    def configuration_at(self, index: int) -> tuple[int, Configuration]:
        """Returns the committed configuration that is in force at `index`."""
        return next(found for found in reversed(self._configurations) if found[0] <= index)

    # -- applied entries and reads ---------------------------------------------------------------

    def applied(self, name: str, journal: Journal, before: int, entry: Entry) -> None:
        """Check an entry that a node applies (state-machine safety, 5.4.3)."""
        assert entry.index == before + 1, f"applied in order: {name} applies {entry.index} after {before}"
        assert self.committed.get(entry.index) == entry, (
            f"state-machine safety: {name} applies {entry}, committed is {self.committed.get(entry.index)}"
        )
        assert holds(journal, entry), (
            f"applied when durable: {name} applies {entry.index}/{entry.term} before its journal has it"
        )

    def acknowledged(self, entry: Entry) -> None:
        """Record that a command was acknowledged to its client."""
        self._acknowledged.append(entry)
        self.acknowledged_to = max(self.acknowledged_to, entry.index)

    @property
    def acknowledgements(self) -> int:
        return len(self._acknowledged)

    def read(self, name: str, floor: int, index: int) -> None:
        """Check that a read sees everything that was acknowledged before it was requested (6.4)."""
        assert index == -1 or index >= floor, (
            f"linearizable reads: {name} reads at {index}, {floor} was acknowledged before"
        )
        self.reads += index >= 0

    def nothing_lost(self, name: str, journal: Journal) -> None:
        """Check that an up-to-date node has every acknowledged command in its log or in a snapshot."""
        for entry in self._acknowledged:
            assert self.committed[entry.index] == entry, f"no acknowledged command is lost: {entry}"
            assert holds(journal, entry), (
                f"no acknowledged command is lost: {name} lacks {entry.index}/{entry.term}"
            )


def term_at(journal: Journal, index: int) -> int | None:
    """Returns the term of the journal's entry at `index`, or None if there is no such entry.

    For the index just before the journal's first entry, returns `journal.previous_term`.
    """
    if index == journal.first_index - 1:
        return journal.previous_term
    found = journal.from_index(index, 1)
    return found[0].term if found else None


def holds(journal: Journal, entry: Entry) -> bool:
    """Return whether the journal contains the entry. An entry that was compacted away counts as contained."""
    return entry.index < journal.first_index or entry in journal.from_index(entry.index, 1)
