"""The state shared by all parts of the Raft core: term, vote, role, log, time and outgoing messages.

The term and vote must be durable before a message reveals them (Raft paper, figure 2: "updated on stable storage before
responding"). Until they are durable, messages wait in the list named `after`.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from shoal.raft.entries import LogView
from shoal.raft.log import Configuration, HardState, Member
from shoal.raft.messages import Message, Role

TIMEOUT_MS_MIN = 300
TIMEOUT_MS_MAX = 5_000
TIMEOUT_MS_FIRST = 1_000
"""The initial election timeout, used until the network and disk latencies have been measured."""
NEVER_MS = 2**62
WAITING_MAX = 1_000
"""How many messages wait for the disk. If it hangs, each heartbeat adds a response, and Raft tolerates their loss."""


class RandomSource(Protocol):
    """A source of random numbers, supplied by the caller."""

    def randrange(self, stop: int, /) -> int:
        """A random integer from 0 to `stop` - 1."""

    def getrandbits(self, k: int, /) -> int:
        """A random integer with `k` bits."""


class Own(msgspec.Struct, frozen=True):
    """This member's node id, and the random id of its data directory (`incarnation`)."""

    node_id: str
    incarnation: bytes


class Roster:
    """Lookups derived from the Raft configuration, such as members by id. Cached, because every message needs them."""

    def __init__(self, configuration: Configuration, own: Own) -> None:
        members = configuration.members
        self.configuration = configuration
        self.by_id = {member.node_id: member for member in members}
        self.others = [member.node_id for member in members if member.node_id != own.node_id]
        self.stateful = [member.node_id for member in members if not member.witness]
        found = self.by_id.get(own.node_id)
        # A member with this id but another incarnation had another data directory, whose votes this node lacks.
        self.own = found if found is not None and found.incarnation == own.incarnation else None
        self.votes = self.own is not None and self.own.voter
        self.is_witness = self.own is not None and self.own.witness
        self.is_alone = self.votes and sum(member.voter for member in members) == 1


class State:
    """The state of one member, shared by all parts of the core. `now_ms` is set at each call from the driver."""

    def __init__(
        self, own: Own, log: LogView, hard_state: HardState, random: RandomSource, now_ms: int
    ) -> None:
        self.own = own
        self.log = log
        self.random = random
        self.now_ms = now_ms
        self.term = hard_state.term
        self.voted_for = hard_state.voted_for
        self.role: Role = "follower"
        self.leader: str | None = None
        self.leader_contact_ms = -NEVER_MS
        self.timeout_ms = TIMEOUT_MS_FIRST
        """The election timeout. The leader sets it for the cluster, and a failed campaign doubles it."""
        self.preferred_timeout_ms = TIMEOUT_MS_FIRST
        """The election timeout that this member needs, given its disk and network latency."""
        self.election_ms = NEVER_MS
        self.messages: list[tuple[str, Message]] = []
        self.after: list[tuple[str, Message]] = []
        self.abstains = False
        """Whether this node neither campaigns nor votes, because its disk may have lost a vote or log entries."""
        self._saved = hard_state
        self._saving: HardState | None = None
        self._roster = Roster(log.configuration, own)

    # -- members ---------------------------------------------------------------------------------

    @property
    def configuration(self) -> Configuration:
        """The configuration in force."""
        return self.log.configuration

    @property
    def roster(self) -> Roster:
        """The `Roster`, a cached view of the members in the current configuration."""
        configuration = self.log.configuration
        if self._roster.configuration is not configuration:
            self._roster = Roster(configuration, self.own)
        return self._roster

    @property
    def votes(self) -> bool:
        """Whether this node may stand for election: it is a voter in its configuration, and is not abstaining."""
        return self.roster.votes and not self.abstains

    def find(self, node_id: str) -> Member | None:
        """Return the member with this node id, or None."""
        return self.roster.by_id.get(node_id)

    def others(self) -> list[str]:
        """Node ids of all other members."""
        return self.roster.others

    # -- hard state ------------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        """The current term and vote, which may not be durable yet."""
        return HardState(self.term, self.voted_for)

    @property
    def unsaved(self) -> bool:
        """Whether the term or the vote has changed since they were last persisted."""
        saved = self._saved
        return self.term != saved.term or self.voted_for != saved.voted_for

    def take_unsaved(self) -> HardState | None:
        """Return the hard state for the driver to persist, or None if it is already durable or being persisted."""
        if not self.unsaved:
            return None
        state = self.hard_state
        if state == self._saving:
            return None
        self._saving = state
        return state

    def saved(self, state: HardState) -> None:
        """Record that the driver has persisted `state`, which contains the term and the vote."""
        self._saved = state
        self._saving = None

    def send(self, node_id: str, message: Message) -> None:
        """Queue a message, to be sent once the current term and vote are durable."""
        (self.after if self.unsaved else self.messages).append((node_id, message))
        del self.after[:-WAITING_MAX]

    # -- changing --------------------------------------------------------------------------------

    def follow(self, term: int, leader: str | None) -> None:
        """Become a follower in `term`, which is at least the current term."""
        if term > self.term:
            self.term = term
            self.voted_for = ""
        self.role = "follower"
        self.leader = leader
        self.wait_for_leader()

    def wait_for_leader(self) -> None:
        """Restart the election timer. Its duration is random, so that split votes are rare (Raft paper 5.2)."""
        self.election_ms = self.now_ms + self.timeout_ms + self.random.randrange(self.timeout_ms)

    @property
    def has_recent_leader(self) -> bool:
        """Whether the leader has sent a message within the minimum election timeout (thesis 4.2.3)."""
        return self.leader is not None and self.now_ms - self.leader_contact_ms < self.timeout_ms
