"""The leader's side of log replication and commitment (paper 5.3, 5.4.2; thesis 4.2.2, 6.2)."""

# The leader has a `Progress` for each other member. `matched` is the last entry known to be durable there, and
# `next_index` the next one to send. A member is in one of three modes:
# - PROBE: it is not known where the logs agree, so one message with entries is sent at a time. The response to that
#   message or to a heartbeat leads to the next probe, or to REPLICATE.
# - REPLICATE: an acknowledgement has shown where the logs agree, so further entries are sent without waiting, up
#   to a limit. Only a rejection leads back to PROBE, because entries that take long may be on a slow link.
# - BEHIND: the journal has dropped the entries that the member needs. It gets `Behind` in place of heartbeats, which
#   tells it to fetch a Raft snapshot.

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from shoal.raft.entries import encode_configuration
from shoal.raft.log import Configuration
from shoal.raft.membership import has_quorum, matched_by_quorum
from shoal.raft.messages import (
    CONFIGURATION,
    NO_OP,
    NORMAL,
    Append,
    Appended,
    AskArrived,
    Behind,
    Entry,
    TimeoutNow,
)
from shoal.raft.progress import Progress, SendMode
from shoal.raft.state import NEVER_MS, TIMEOUT_MS_MAX, TIMEOUT_MS_MIN, State

HEARTBEATS = 4
"""The number of heartbeats per election timeout."""


class Replication:
    """The leader's replication state for one term.

    The callback `confirmed` is called when a quorum has responded to a round of heartbeats for ReadIndex.
    """

    def __init__(self, state: State, confirmed: Callable[[], None]) -> None:
        self._state = state
        self._confirmed = confirmed
        state.leader = state.own.node_id
        self.began = state.log.last_index + 1
        """The index of this term's no-op entry. Committing it also commits the entries of earlier terms (5.4.2)."""
        self.progress: dict[str, Progress] = {}
        self.read_round = 0
        """The number of the latest round of heartbeats that confirms the leadership for reads.

        Responses repeat it. A rejection raises it too, which tells later rejections from those of earlier messages.
        """
        self.confirmed_round = 0
        self.target: str | None = None
        """The member to which leadership is being transferred."""
        self._timeout_now_sent = False
        self._target_until_ms = NEVER_MS
        self._declined: Counter[str] = Counter()
        """How often each member has let a transfer time out. The others are tried first."""
        self.fetching: list[tuple[str, int]] = []
        """The members whose next entries the driver must read from the journal, each with the first index to read."""
        state.election_ms = NEVER_MS
        self.heartbeat_ms = state.now_ms
        self.quorum_ms = state.now_ms + state.timeout_ms
        self.adopt_configuration()
        self._append(NO_OP, b"")

    # -- entries in ------------------------------------------------------------------------------

    def _append(self, kind: int, data: bytes) -> int:
        log = self._state.log
        entry = Entry(log.last_index + 1, self._state.term, kind, data)
        log.append((entry,))
        return entry.index

    def propose(self, data: bytes) -> int:
        """Append a command and return its index."""
        return self._append(NORMAL, data)

    def propose_configuration(self, configuration: Configuration) -> int:
        """Append a configuration, which takes effect at once, and return its index."""
        index = self._append(CONFIGURATION, encode_configuration(configuration))
        self.adopt_configuration()
        return index

    def adopt_configuration(self) -> None:
        """Update `progress` after a membership change: add the new members and drop the removed ones."""
        state = self._state
        others = state.others()
        self.progress = {
            node_id: self.progress.get(node_id) or Progress(state.log.last_index + 1, state.now_ms)
            for node_id in others
        }

    def forget(self, node_id: str) -> None:
        """Reset the progress of a member that lost acknowledged entries, and probe its log again."""
        if (before := self.progress.get(node_id)) is not None:
            # A member that merely connects has not responded, and so must not keep a leader without a quorum in office.
            self.progress[node_id] = Progress(self._state.log.last_index + 1, before.last_seen_ms)

    @property
    def has_committed(self) -> bool:
        """Whether an entry of the current term is committed.

        Only then does a new leader know the commit index (Raft thesis 6.4, paper section 8).
        """
        return self._state.log.commit >= self.began

    # -- entries out -----------------------------------------------------------------------------

    def send_entries(self) -> None:
        """Send entries to every member that lacks some, as far as flow control allows."""
        for node_id, progress in self.progress.items():
            while progress.next_index <= self._state.log.last_index and progress.may_send:
                if not self._send_next(node_id, progress):
                    break

    def _send_next(self, node_id: str, progress: Progress) -> bool:
        log = self._state.log
        # The journal has dropped what the member needs next, so it must catch up from a Raft snapshot.
        if log.term_at(progress.next_index - 1) is None:
            progress.fall_behind()
            return False
        entries = log.from_index(progress.next_index)
        if entries is None:
            # The entries have left the cache. One batch at a time is read and sent, because the reads share a thread
            # with the journal's writes.
            if not progress.in_flight:
                progress.fetching = True
                self.fetching.append((node_id, progress.next_index))
            return False
        self._send(node_id, progress, entries, progress.next_index - 1)
        return True

    def fetched(self, node_id: str, entries: Sequence[Entry]) -> None:
        """Send the member `node_id` the older entries that were read from the journal for it."""
        progress = self.progress.get(node_id)
        if progress is None:
            return
        progress.fetching = False
        # No entries mean that the journal has dropped them. Otherwise, check that nothing has changed during the read:
        # the member still needs these entries, and the log still has them and the one before.
        if not entries:
            progress.fall_behind()
        elif entries[0].index == progress.next_index and progress.may_send:
            if self._state.log.term_at(progress.next_index - 1) is None:
                progress.fall_behind()
            elif self._state.log.term_at(entries[-1].index) == entries[-1].term:
                self._send(node_id, progress, list(entries), progress.next_index - 1)

    def _send(self, node_id: str, progress: Progress, entries: list[Entry], prev_index: int) -> None:
        if not self._send_message(Append, node_id, prev_index, entries):
            return
        progress.announced_commit = self._state.log.commit
        if entries:
            size = sum(len(entry.data) for entry in entries)
            progress.sent(entries[-1].index, size, self._state.now_ms)

    def _send_message(self, kind: type[Append], node_id: str, prev_index: int, entries: list[Entry]) -> bool:
        """Return whether it was sent. If the journal has dropped the entry `prev_index`, the member falls behind."""
        state = self._state
        # A member would take any other term than its own committed entry's for a fork.
        if (prev_term := state.log.term_at(prev_index)) is None:
            self.progress[node_id].fall_behind()
            return False
        commit = state.log.commit
        message = kind(
            state.term,
            prev_index,
            prev_term,
            entries,
            commit,
            self.read_round,
            state.timeout_ms,
            self.replicated,
        )
        state.send(node_id, message)
        return True

    @property
    def replicated(self) -> int:
        """The highest index that every member except the witnesses has stored. A witness may drop entries up to it."""
        state = self._state
        progress = self.progress
        own = state.own.node_id
        held = [
            state.log.durable if node_id == own else progress[node_id].matched
            for node_id in state.roster.stateful
        ]
        return min(held, default=0)

    def heartbeat(self) -> None:
        """Send a heartbeat to every member. For a member in probe mode, the heartbeat also serves as a probe."""
        state = self._state
        interval_ms = max(1, state.timeout_ms // HEARTBEATS)
        self.heartbeat_ms = state.now_ms + interval_ms
        for node_id, progress in self.progress.items():
            if progress.mode is SendMode.BEHIND:
                self._send_behind(node_id)
                continue
            # In replicate mode, the heartbeat's `prev_index` is the last acknowledged index, because later entries may
            # not have reached the member yet.
            replicating = progress.mode is SendMode.REPLICATE
            prev_index = progress.matched if replicating else progress.next_index - 1
            self._send(node_id, progress, [], prev_index)
            if state.now_ms - progress.moved_ms >= interval_ms:
                self._ask_arrived(node_id, progress)

    def _ask_arrived(self, node_id: str, progress: Progress) -> None:
        """Ask whether the entries in flight were lost. The link or the member's disk may only be slow."""
        if progress.mode is SendMode.REPLICATE and progress.in_flight:
            self._send_message(AskArrived, node_id, progress.next_index - 1, [])
            progress.moved_ms = self._state.now_ms

    @property
    def has_commit_to_announce(self) -> bool:
        """Whether some member stores committed entries but has not yet been told that they are committed."""
        return any(self._misses_commit(progress) for progress in self.progress.values())

    def _misses_commit(self, progress: Progress) -> bool:
        announced = progress.announced_commit
        return (
            progress.mode is SendMode.REPLICATE
            and announced < self._state.log.commit
            and announced < progress.matched
        )

    def announce_commit(self) -> None:
        """Send the commit index to each member that stores committed entries but does not know they are committed."""
        for node_id, progress in self.progress.items():
            if self._misses_commit(progress):
                self._send(node_id, progress, [], progress.matched)

    def _send_behind(self, node_id: str) -> None:
        state = self._state
        first = self._state.log.first_index
        before = state.log.term_at(first - 1) or 0
        state.send(node_id, Behind(state.term, first, self.read_round, state.timeout_ms, before))

    # -- acknowledgements in ---------------------------------------------------------------------

    def on_appended(self, sender: str, response: Appended) -> None:
        """Update a member's progress from its response."""
        progress = self.progress.get(sender)
        member = self._state.find(sender)
        if progress is None or member is None or member.incarnation != response.incarnation:
            return  # the member was removed or wiped in the meantime
        progress.last_seen_ms = self._state.now_ms
        progress.preferred_timeout_ms = response.preferred_timeout_ms
        if response.read_round > progress.read_round:
            progress.read_round = response.read_round
            self.count_round()
        # `rejected` is the index at which the member's log did not match, or 0. A member *denies* an entry if it
        # rejects the very one that it has acknowledged last. One such response may be a late one from before the
        # acknowledgement, but two in a row mean that the member's disk has lost the entry.
        denied, progress.denied = progress.denied, 0 < response.rejected == progress.matched
        # `denied` is about the previous response, and `progress.denied` about this one.
        if denied and progress.denied:
            self.forget(sender)
        elif response.rejected:
            self._rejected(progress, response)
        else:
            was_probing = progress.mode is SendMode.PROBE
            if progress.match(response.matched, self._state.now_ms):
                self.count_commit()
            if was_probing:
                self._ask_arrived(sender, progress)
        self._continue_transfer()

    def _rejected(self, progress: Progress, response: Appended) -> None:
        log = self._state.log
        if progress.mode is SendMode.BEHIND:
            # The hint is the last entry at which the logs may agree. If the journal reaches it, entries suffice again.
            if response.hint_index >= log.first_index - 1:
                self._probe(progress, response.hint_index + 1)
            return
        if (
            response.rejected <= progress.matched
            or response.read_round < progress.resent_round
            or (progress.mode is SendMode.PROBE and response.rejected != progress.next_index - 1)
        ):
            return  # a stale response to an earlier message
        # Up to the hint, the member has no term above `hint_term`. So skip all entries of later terms, which cannot
        # match, instead of going back by one entry for each rejection.
        hint = log.last_of_term_at_most(min(response.hint_index, response.rejected - 1), response.hint_term)
        self._probe(progress, hint + 1)

    def _probe(self, progress: Progress, next_index: int) -> None:
        progress.probe(next_index)
        self.read_round += 1
        progress.resent_round = self.read_round

    def _matched(self) -> dict[str, int]:
        """Map each member to its match index. The leader's own is the last index that its journal has synced."""
        matched = {node_id: progress.matched for node_id, progress in self.progress.items()}
        matched[self._state.own.node_id] = self._state.log.durable
        return matched

    def count_commit(self) -> None:
        """Advance the commit index to the highest index stored by a quorum, if that entry is of this term (5.4.2)."""
        log = self._state.log
        index = matched_by_quorum(self._state.configuration, self._matched())
        if index > log.commit and log.term_at(index) == self._state.term:
            log.commit = index

    # -- confirming leadership -------------------------------------------------------------------

    def count_round(self) -> None:
        """Advance `confirmed_round` to the latest round of heartbeats to which a quorum has responded."""
        confirmed = matched_by_quorum(
            self._state.configuration,
            {node_id: progress.read_round for node_id, progress in self.progress.items()}
            | {self._state.own.node_id: self.read_round},
        )
        if confirmed > self.confirmed_round:
            self.confirmed_round = confirmed
            self._confirmed()

    def begin_round(self) -> int:
        """Start a round of heartbeats to confirm that this node is still the leader. Returns the round's number."""
        self.read_round += 1
        self.count_round()
        if self.progress:
            self.heartbeat()
        return self.read_round

    def has_quorum(self) -> bool:
        """Whether a quorum has responded within the election timeout (thesis 6.2)."""
        state = self._state
        active = {
            node_id
            for node_id, progress in self.progress.items()
            if state.now_ms - progress.last_seen_ms <= state.timeout_ms
        }
        return has_quorum(state.configuration, active | {state.own.node_id})

    def agree_on_timeout(self) -> None:
        """Set the cluster's election timeout to the longest of the members' preferred timeouts."""
        state = self._state
        preferred = [state.preferred_timeout_ms, *(p.preferred_timeout_ms for p in self.progress.values())]
        state.timeout_ms = min(max(*preferred, TIMEOUT_MS_MIN), TIMEOUT_MS_MAX)

    # -- leadership transfer (thesis 3.10) -------------------------------------------------------

    def best_target(self) -> str | None:
        """The best candidate for a leadership transfer: the most up-to-date responsive voter that is not a witness."""
        state = self._state
        able = [
            (-self._declined[node_id], progress.matched, node_id)
            for node_id, progress in self.progress.items()
            if (member := state.find(node_id)) is not None
            and member.voter
            and not member.witness
            and state.now_ms - progress.last_seen_ms <= state.timeout_ms
        ]
        return max(able)[-1] if able else None

    def transfer(self, target: str) -> None:
        """Start to transfer leadership: refuse proposals, bring `target` up to date, and tell it to campaign.

        The transfer is aborted after an election timeout.
        """
        self.target = target
        self._timeout_now_sent = False
        self._target_until_ms = self._state.now_ms + self._state.timeout_ms
        self._continue_transfer()

    def _continue_transfer(self) -> None:
        state = self._state
        if self.target is None or self._timeout_now_sent:
            return
        # This lookup cannot fail, because no member is removed during a leadership transfer.
        progress = self.progress[self.target]
        if progress.matched == state.log.last_index:
            self._timeout_now_sent = True
            state.send(self.target, TimeoutNow(state.term))

    def give_up_transfer(self) -> bool:
        """Abort a leadership transfer that has timed out. Returns whether it was aborted."""
        if self.target is None or self._state.now_ms < self._target_until_ms:
            return False
        self._declined[self.target] += 1
        self.target = None
        self._target_until_ms = NEVER_MS
        return True

    @property
    def deadline_ms(self) -> int:
        """The time of the next heartbeat, quorum check or transfer timeout."""
        return min(self.heartbeat_ms, self.quorum_ms, self._target_until_ms)
