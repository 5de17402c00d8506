"""The follower's side of log replication: it receives entries and acknowledges them (paper 5.3)."""

# The leader's `Append` and `Behind` are both answered with an `Appended`, which has one of two forms:
# - An acknowledgement has `matched`, the index up to which this log matches the leader's and is durable.
# - A rejection has `matched` 0. `rejected` is the index that did not fit, and `hint` the last index at which the logs
#   may agree. The leader tries again from there. `Behind` always gets this form.
#
# Both repeat the leader's latest `read_round`, by which the leader confirms its leadership for reads. New entries are
# acknowledged by `saved`, once they are durable. A heartbeat is answered at once, even while the disk is busy.

from __future__ import annotations

from shoal.raft.errors import Forked, ProtocolViolation
from shoal.raft.messages import Append, Appended, Behind
from shoal.raft.state import State


class Following:
    """Handles the leader's messages. An entry is acknowledged only once it matches the leader's log and is durable."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._verified = 0
        self._verified_term = 0
        """The log is known to match that of this term's leader up to the index `_verified`."""
        self._read_round = 0
        self._acknowledgement_due = False
        """Whether some entries match the leader's log but cannot be acknowledged until they are durable."""
        self.behind: str | None = None
        """The id of the leader, once it has said that it has dropped the entries that this node needs next."""
        self.announced_commit = 0
        """The commit index that the leader announced. This node may not have all entries up to it."""
        self.replicated = 0
        """The highest log index that every member except the witnesses has stored, according to the leader."""

    def on_append(self, sender: str, append: Append) -> None:
        """Handle entries or a heartbeat from the leader of the current term."""
        state = self._state
        log = self._state.log
        prev_index = append.prev_index
        prev_term = append.prev_term
        entries = append.entries
        # Check for a fork before changing anything. If the message repeats entries that are committed here, compare the
        # last of those: when it matches, all earlier ones do. Otherwise compare the entry before the message.
        if entries and prev_index < log.commit:
            last = entries[min(log.commit - prev_index, len(entries)) - 1]
            self.require_same_history(last.index, last.term)
        else:
            self.require_same_history(prev_index, prev_term)
        self._accept_leader(sender, append.timeout_ms)
        self._read_round = append.read_round
        self.replicated = append.replicated
        self.announced_commit = append.commit
        verified = prev_index + len(entries)
        # This many of the message's entries lie before the start of this log, which has compacted them. Skip them.
        unknown = log.first_index - 1 - prev_index
        if unknown > 0:
            prev_index = log.first_index - 1
            prev_term = log.term_at(log.first_index - 1) or 0
            entries = entries[unknown:]
        if log.term_at(prev_index) != prev_term:
            self._reject(sender, prev_index, prev_term)
            return
        log.merge(prev_index, entries)
        if self._verified_term != state.term:
            self._verified = 0
            self._verified_term = state.term
        self._verified = max(self._verified, verified)
        log.commit = max(log.commit, min(append.commit, verified))
        self._acknowledgement_due = self._verified > log.durable
        if not self._acknowledgement_due or not append.entries:
            self._acknowledge()

    def require_same_history(self, index: int, term: int) -> None:
        """Check an entry of the leader, which has all committed entries (paper 5.4.3) unless disks have lost some."""
        if self._state.log.contradicts(index, term):
            raise Forked(f"the leader's entry {index} of term {term} contradicts the committed entries here")

    def learn_commit(self, index: int) -> None:
        """Advance the commit index towards `index`, which the leader sent in response to a read index request."""
        if self._verified_term == self._state.term:
            log = self._state.log
            log.commit = max(log.commit, min(index, self._verified))

    def _accept_leader(self, sender: str, timeout_ms: int) -> None:
        state = self._state
        # A term may have only one leader. If this node is the leader, `state.leader` is its own id, so that conflict is
        # caught too.
        if state.leader not in (None, sender):
            raise ProtocolViolation(f"{sender} and {state.leader} both lead in term {state.term}")
        # The leader sets the election timeout. Each response tells it which one this node's disk and network need.
        state.timeout_ms = timeout_ms
        state.follow(state.term, sender)
        state.leader_contact_ms = state.now_ms
        self.behind = None

    def _reject(self, sender: str, prev_index: int, prev_term: int) -> None:
        """Reject a mismatched `Append`, with a hint that lets the leader skip back whole terms (paper 5.3)."""
        log = self._state.log
        below = prev_index - 1 if prev_index <= log.last_index else log.last_index
        hint = max(log.commit, log.last_of_term_at_most(below, prev_term))
        self._respond(sender, 0, prev_index, hint)

    def on_behind(self, sender: str, behind: Behind) -> None:
        """Handle a `Behind` message: the leader has dropped the entries that this node needs next."""
        self.require_same_history(behind.first_index - 1, behind.previous_term)
        self._accept_leader(sender, behind.timeout_ms)
        self._read_round = behind.read_round
        # `Behind` has no commit index. A leader drops only committed entries, so its log's start serves as an estimate.
        self.announced_commit = max(self.announced_commit, behind.first_index)
        log = self._state.log
        start = behind.first_index - 1
        agrees = log.commit
        # The committed entries end before `start`, so compare terms to see if the logs match there.
        if agrees < start:
            if log.term_at(start) == behind.previous_term:
                agrees = start
            else:
                self.behind = sender
        self._respond(sender, 0, behind.first_index, agrees)

    def saved(self) -> None:
        """Acknowledge newly durable entries if the leader is waiting for them."""
        if (
            self._acknowledgement_due
            and self._verified_term == self._state.term
            and self._state.leader is not None
        ):
            self._acknowledgement_due = self._verified > self._state.log.durable
            self._acknowledge()

    def _acknowledge(self) -> None:
        state = self._state
        if state.leader is not None:
            self._respond(state.leader, min(self._verified, state.log.durable))

    def _respond(self, leader: str, matched: int, rejected: int = 0, hint: int = 0) -> None:
        state = self._state
        hint_term = state.log.term_at(hint) or 0 if rejected else 0
        # This lets the leader ignore a node whose data was erased, and which has therefore forgotten its term.
        incarnation = state.own.incarnation
        response = Appended(
            state.term,
            matched,
            self._read_round,
            state.preferred_timeout_ms,
            rejected,
            hint,
            hint_term,
            incarnation,
        )
        state.send(leader, response)
