"""The sans-IO Raft core, which turns messages and time into work for a driver.

It uses no clock, thread, file or socket. The driver calls `step`, `handle_deadline`, `propose`, `read_index`
and the other methods in any order, and after each calls `ready` until it returns None. Acknowledgements are
only safe if the work is done in the order that `Ready` documents. Times are milliseconds of a monotonic clock
and are only compared with each other.

Sources: "paper" is Ongaro and Ousterhout, In Search of an Understandable Consensus Algorithm (extended version);
"thesis" is Ongaro, Consensus: Bridging Theory and Practice.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.raft.election import Election
from shoal.raft.entries import LogStart, LogView
from shoal.raft.errors import ChangeRefused, NotLeader
from shoal.raft.following import Following
from shoal.raft.log import Configuration, HardState
from shoal.raft.membership import check_change
from shoal.raft.messages import (
    Append,
    Appended,
    AskRead,
    AskVote,
    Behind,
    Entry,
    Message,
    ReadAt,
    Ready,
    Role,
    TimeoutNow,
    Vote,
)
from shoal.raft.reads import Reads
from shoal.raft.replication import Replication
from shoal.raft.state import NEVER_MS, TIMEOUT_MS_MAX, TIMEOUT_MS_MIN, Own, RandomSource, State

LONE_PAUSE_MS = 30_000
"""How long a leader without other members sleeps."""
BUSY_DISK_MS = 4_000
"""How long a leader waits for its disk at least. A healthy memory card can take three seconds for one sync.

It is below a request's default timeout, so that a successor can still respond to the requests that wait.
"""


class RaftNode:
    """The Raft state and behaviour of one member. `next_term` chooses the term of a campaign, given the current one."""

    def __init__(
        self,
        own: Own,
        start: LogStart,
        hard_state: HardState,
        *,
        random: RandomSource,
        now_ms: int,
        next_term: Callable[[int], int] = lambda term: term + 1,
    ) -> None:
        self.next_term = next_term
        self._state = State(own, LogView(start), hard_state, random, now_ms)
        self._election = Election(self._state, next_term)
        self._following = Following(self._state)
        self._reads = Reads(self._state)
        self._leading: Replication | None = None
        self.rebuilding = False
        """Whether this node is copying its databases from the leader. It may not lead until the copy is complete."""
        self._unadvanced: Ready | None = None
        """The `Ready` that the driver is persisting. It gets nothing more to persist until it calls `advance`."""
        self._persisting_since_ms = NEVER_MS
        self._known_leader: tuple[int, str | None] = (0, None)
        self._configuration_index = self._state.log.configuration_index
        self._state.wait_for_leader()
        if self.is_alone:
            self._state.election_ms = now_ms

    # -- state -----------------------------------------------------------------------------------

    @property
    def role(self) -> Role:
        """The node's current role."""
        return self._state.role

    @property
    def term(self) -> int:
        """The current term, which may not be durable yet."""
        return self._state.term

    @property
    def leader(self) -> str | None:
        """The id of the leader, as far as this node knows."""
        return self._state.leader

    @property
    def log(self) -> LogView:
        """The log, which callers must not modify."""
        return self._state.log

    @property
    def configuration(self) -> Configuration:
        """The configuration in force, committed or not."""
        return self._state.configuration

    @property
    def timeout_ms(self) -> int:
        """The cluster's election timeout."""
        return self._state.timeout_ms

    @property
    def serves(self) -> bool:
        """Whether this node is a leader that can serve requests.

        The leader must have a state machine, and must not be transferring leadership. It must also have handed all
        entries from earlier terms to the driver, which applies them.
        """
        leading = self._leading
        if leading is None or leading.target is not None or self.stateless:
            return False
        # Check `delivered`, the last entry handed to the driver, because on a slow disk it may lag far behind the
        # commit index.
        return leading.has_committed and self._state.log.delivered >= leading.began

    @property
    def abstains(self) -> bool:
        """Whether this node refuses to lead, campaign or vote, because it may have lost acknowledged data."""
        return self._state.abstains

    @abstains.setter
    def abstains(self, abstains: bool) -> None:
        self._state.abstains = abstains

    def require_log(self, last_term: int, last_index: int) -> None:
        """Support no candidate, not even this node, whose log is less up to date than one that ends like this."""
        self._election.least_log = last_term, last_index

    @property
    def is_witness(self) -> bool:
        """Whether the configuration in force makes this node a witness, which keeps only the log."""
        return self._state.roster.is_witness

    @property
    def stateless(self) -> bool:
        """Whether this node has no state machine to apply entries to."""
        return self.rebuilding or self._state.roster.is_witness

    @property
    def replicated(self) -> int:
        """The highest log index that this node knows to be stored on every member except witnesses."""
        return self._following.replicated if self._leading is None else self._leading.replicated

    @property
    def transferring(self) -> bool:
        """Whether this node is the leader and is transferring leadership."""
        return self._leading is not None and self._leading.target is not None

    @property
    def known_commit(self) -> int:
        """The highest commit index that this node knows of. The local log may end before that index."""
        return max(self._state.log.commit, self._following.announced_commit)

    def followers(self) -> dict[str, tuple[int, int]]:
        """Map each other member to (match index, ms since last contact). The result is empty except on a leader."""
        if self._leading is None:
            return {}
        now_ms = self._state.now_ms
        return {
            node_id: (progress.matched, now_ms - progress.last_seen_ms)
            for node_id, progress in self._leading.progress.items()
        }

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only voter."""
        return self._state.roster.is_alone

    def set_preferred_timeout(self, timeout_ms: int) -> None:
        """Set the election timeout that this member needs, given its disk and network latency."""
        self._state.preferred_timeout_ms = min(max(timeout_ms, TIMEOUT_MS_MIN), TIMEOUT_MS_MAX)

    # -- incoming messages -----------------------------------------------------------------------

    def step(self, sender: str, message: Message, now_ms: int) -> None:
        """Process a message from a member that the transport has authenticated.

        Raises ProtocolViolation if the log or the protocol can no longer be trusted. Raises Forked if the sender leads
        another history, after which the caller must call `step_down`.
        """
        state = self._state
        state.now_ms = now_ms
        if self._is_of_this_term(sender, message):
            self._dispatch(sender, message)
        self._update()

    def _is_of_this_term(self, sender: str, message: Message) -> bool:
        """Check a message's term, and return whether to process the message (Raft paper, section 5.1).

        If the message has a higher term, this node normally adopts that term. If a request has a lower term, this node
        responds with its own term.
        """
        state = self._state
        # A request for a pre-vote, and a granted pre-vote, name a term that has not begun. It is not adopted.
        if message.term > state.term:
            if isinstance(message, AskVote):
                # While a leader is active, a candidate must not depose it with a higher term (thesis 4.2.3).
                if self._election.ignores_candidate(message):
                    if message.pre:
                        state.send(sender, Vote(state.term, granted=False, pre=True))
                    return False
                if message.pre:
                    return True
            elif isinstance(message, Vote) and message.pre and message.granted:
                return True
            self._follow(message.term)
        elif message.term < state.term:
            if isinstance(message, Append | Behind):  # a stale leader must learn of the newer term
                state.send(sender, Appended(state.term, 0, 0, state.preferred_timeout_ms))
            elif isinstance(message, AskVote):
                state.send(sender, Vote(state.term, granted=False, pre=message.pre))
            elif isinstance(message, AskRead):
                # The index -1 refuses the read.
                state.send(sender, ReadAt(state.term, message.read_id, -1))
            return False
        return True

    def _dispatch(self, sender: str, message: Message) -> None:
        if isinstance(message, Append):
            self._following.on_append(sender, message)
        elif isinstance(message, Appended):
            if self._leading is not None:
                self._leading.on_appended(sender, message)
        elif isinstance(message, AskVote):
            self._election.on_ask_vote(sender, message)
        elif isinstance(message, Vote):
            self._election.on_vote(sender, message)
        elif isinstance(message, Behind):
            self._following.on_behind(sender, message)
        elif isinstance(message, AskRead):
            self._reads.on_ask_read(sender, message, self._leading)
        elif isinstance(message, ReadAt):
            # This is the leader's response with a read index, which is always a committed entry of its own term. So it
            # can reveal a fork, and can advance the commit index without waiting for a heartbeat.
            if message.index >= 0:
                self._following.require_same_history(message.index, message.term)
            if self._reads.on_read_at(sender, message):
                self._following.learn_commit(message.index)
        else:
            self._on_timeout_now(message)

    def _on_timeout_now(self, message: TimeoutNow) -> None:
        if self.rebuilding:  # it would only hand the leadership back
            return
        if self._leading is None and not self.stalled(self._state.now_ms):
            self._election.on_timeout_now(message)

    def _follow(self, term: int) -> None:
        self._leading = None
        self._state.follow(term, None)

    def _update(self) -> None:
        """Bring the leader's state and the pending reads up to date after any change of role, term or configuration."""
        state = self._state
        if state.role == "leader" and self._leading is None:
            self._leading = Replication(state, self._round_confirmed)
            self._configuration_index = state.log.configuration_index
            self._leading.count_commit()
        leading = self._leading
        if leading is not None:
            # Other voters make another quorum, which the responses so far may already reach.
            if state.log.configuration_index != self._configuration_index:
                leading.count_commit()
                leading.count_round()
            self._transfer_if_stateless(leading)
            self._step_down_if_removed(leading)
        self._configuration_index = state.log.configuration_index
        if (state.term, state.leader) != self._known_leader:
            self._known_leader = (state.term, state.leader)
            # The pending reads were asked of the previous leader.
            self._reads.fail()
        self._reads.expire()
        if self._leading is not None:
            self._reads.resume(self._leading)

    def _round_confirmed(self) -> None:
        if self._leading is not None:
            self._reads.resume(self._leading)

    def _step_down_if_removed(self, leading: Replication) -> None:
        """Step down if this leader is no longer a voter and the configuration is committed (thesis 4.2.2)."""
        state = self._state
        if not state.votes and state.log.configuration_index <= state.log.commit:
            target = leading.best_target()
            if target is not None:
                state.send(target, TimeoutNow(state.term))
            self._follow(state.term)

    def _transfer_if_stateless(self, leading: Replication) -> None:
        """If this leader has no state machine, start to transfer leadership to a voter that has one."""
        if self.stateless and leading.has_committed and leading.target is None:
            target = leading.best_target()
            if target is not None:
                leading.transfer(target)

    # -- requests --------------------------------------------------------------------------------

    def propose(self, data: bytes, now_ms: int) -> int:
        """Append a command to the log, and return its index. Raises NotLeader.

        The index and the current term together identify the new entry.
        """
        self._state.now_ms = now_ms
        return self._require_leading().propose(data)

    def propose_configuration(self, configuration: Configuration, now_ms: int) -> int:
        """Propose a configuration, which takes effect at once (thesis 4.1), and return the index of its entry.

        Raises NotLeader. Raises ChangeRefused while another change is in progress. A new leader also refuses until it
        has committed an entry, because a previous leader's change may still be pending.
        """
        self._state.now_ms = now_ms
        leading = self._require_leading()
        log = self._state.log
        if not leading.has_committed:
            raise ChangeRefused("the leader was just elected; try again")
        if log.configuration_index > log.commit:
            raise ChangeRefused("another change of members is in progress; try again when it is done")
        check_change(log.configuration, configuration)
        index = leading.propose_configuration(configuration)
        self._update()
        return index

    def _require_leading(self) -> Replication:
        leading = self._leading
        if leading is None:
            raise NotLeader(self._state.leader, f"this node is a {self._state.role}")
        if leading.target is not None:
            raise NotLeader(leading.target, f"leadership is being handed to {leading.target}")
        return leading

    def read_index(self, read_id: int, now_ms: int, *, confirmed: bool = True) -> None:
        """Request the index that must be applied before a read. The result arrives as a ReadState with `read_id`.

        If `confirmed` is set, a quorum first confirms the leader, which makes the read linearizable. Otherwise the
        leader's commit index is used without confirmation.
        """
        self._state.now_ms = now_ms
        self._reads.ask(read_id, self._leading, confirmed=confirmed)
        self._update()

    def transfer(self, target: str | None, now_ms: int) -> str:
        """Start transferring leadership to `target`, and return the target's id.

        If `target` is None, the leader chooses a voter. Raises NotLeader, ChangeRefused.
        """
        self._state.now_ms = now_ms
        leading = self._require_leading()
        chosen = target or leading.best_target()
        member = None if chosen is None else self._state.find(chosen)
        if chosen is None:
            raise ChangeRefused("no other voter is alive")
        if chosen == self._state.own.node_id or member is None or not member.voter or member.witness:
            raise ChangeRefused(
                f"{chosen} cannot become the leader: choose another voter that is not a witness"
            )
        leading.transfer(chosen)
        return chosen

    def step_down(self) -> None:
        """Give up leadership without choosing a successor, or stop following the leader."""
        self._follow(self._state.term)
        self._update()

    def commit_tail(self) -> None:
        """Treat the whole log as committed. This is safe only on a node that can never have a leader again.

        It stops before an uncommitted configuration, because other members would take that for committed too.
        """
        log = self._state.log
        log.commit = log.configuration_index - 1 if log.configuration_index > log.commit else log.last_index

    def leader_lost(self, node_id: str, now_ms: int) -> None:
        """Report that the process of `node_id` has ended. If it was the leader, an election starts early."""
        self._state.now_ms = now_ms
        if self._leading is None and self._state.leader == node_id:
            self._election.leader_lost()
            self._update()

    def fetched(self, node_id: str, entries: Sequence[Entry], now_ms: int) -> None:
        """Supply the entries that `Ready.fetch` requested. `entries` is empty if the journal has dropped them."""
        self._state.now_ms = now_ms
        if self._leading is not None:
            self._leading.fetched(node_id, entries)

    def has_forgotten(self, node_id: str, now_ms: int) -> None:
        """Report that a member has lost acknowledged entries, because an old copy of its data was restored."""
        self._state.now_ms = now_ms
        if self._leading is not None:
            self._leading.forget(node_id)

    # -- time ------------------------------------------------------------------------------------

    def deadline_ms(self) -> int:
        """Return the time at which to call `handle_deadline`. A call to any other method may change that time."""
        state = self._state
        if self._leading is None:
            return state.election_ms
        if not self._leading.progress:  # there is no member to send a heartbeat to
            return self._leading.quorum_ms + LONE_PAUSE_MS
        # The disk stall timeout does not apply if this node is the only voter, or is transferring leadership.
        if self.is_alone or self._leading.target is not None:
            return self._leading.deadline_ms
        return min(self._leading.deadline_ms, self._persisting_since_ms + self.stall_ms)

    def handle_deadline(self, now_ms: int) -> None:
        """Start an election, send heartbeats or check the quorum, whichever is due."""
        state = self._state
        leading = self._leading
        state.now_ms = now_ms
        if leading is not None:
            self._handle_leader_deadline(leading)
        elif now_ms >= state.election_ms:
            if self.stalled(now_ms):
                state.wait_for_leader()  # do not campaign: the stalled disk could not persist the vote
            else:
                self._election.campaign()
        self._update()

    def _handle_leader_deadline(self, leading: Replication) -> None:
        state = self._state
        now_ms = state.now_ms
        given_up = leading.give_up_transfer()
        if self.stalled(now_ms) and leading.target is None and not self.is_alone:
            # A leader whose disk hangs still sends heartbeats, so no follower would replace it. It must step down.
            target = None if given_up else leading.best_target()
            if target is None:
                self._follow(state.term)
                return
            leading.transfer(target)
        if now_ms >= leading.quorum_ms:
            if not leading.has_quorum():
                self._follow(state.term)
                return
            leading.agree_on_timeout()
            leading.quorum_ms = now_ms + state.timeout_ms
        if now_ms >= leading.heartbeat_ms:
            leading.heartbeat()

    @property
    def has_commit_to_announce(self) -> bool:
        """Whether this node is the leader and has a new commit index to send to followers."""
        return self._leading is not None and self._leading.has_commit_to_announce

    def announce_commit(self, now_ms: int) -> None:
        """On a leader, send the commit index to followers that lack it, without waiting for the next heartbeat.

        These messages only reduce latency. Raft is correct without them.
        """
        self._state.now_ms = now_ms
        if self._leading is not None:
            self._leading.announce_commit()

    @property
    def stall_ms(self) -> int:
        """How long a disk write may take before the disk counts as stalled."""
        # A leader gets longer, because each change of leader moves the MQTT inputs, which loses readings of QoS 0.
        return max(self._state.timeout_ms, 0 if self._leading is None else BUSY_DISK_MS)

    def stalled(self, now_ms: int) -> bool:
        """Return whether the disk write in progress has taken so long that this node must not lead."""
        return now_ms - self._persisting_since_ms >= self.stall_ms

    # -- output ----------------------------------------------------------------------------------

    def ready(self) -> Ready | None:
        """Return the next work for the driver, or None if there is none. See `Ready`."""
        state = self._state
        fetch: list[tuple[str, int]] = []
        if self._leading is not None:
            self._leading.send_entries()
            fetch, self._leading.fetching = self._leading.fetching, []
        hard_state = None
        entries = []
        after = []
        if self._unadvanced is None:
            hard_state = state.take_unsaved()
            entries = state.log.take_unsaved()
            after, state.after = state.after, []
            if hard_state is None and not entries:
                # The messages in `after` wait for a write, and none is left to wait for.
                state.messages = state.messages + after
                after = []
        messages, state.messages = state.messages, []
        reads, self._reads.states = self._reads.states, []
        behind, self._following.behind = self._following.behind, None
        log = state.log
        # The argument does not limit the result. It says which entries the cache need not keep for other members.
        committed = log.take_committed(self.replicated) if log.commit > log.delivered else []
        ready = Ready(hard_state, entries, messages, after, committed, reads, fetch, behind)
        if ready.must_persist:
            self._unadvanced = ready
            self._persisting_since_ms = state.now_ms
        elif not (messages or ready.committed or reads or fetch or behind):
            return None
        return ready

    def advance(self, ready: Ready, now_ms: int) -> None:
        """Report that the caller has persisted the hard state and entries of `ready`, and has sent `ready.after`."""
        state = self._state
        state.now_ms = now_ms
        if ready is not self._unadvanced:
            raise ValueError("advance() must be given the Ready that was persisted last")
        self._unadvanced = None
        self._persisting_since_ms = NEVER_MS
        if ready.hard_state is not None:
            state.saved(ready.hard_state)
            self._election.own_vote_saved()
        if ready.entries:
            state.log.saved(ready.entries)
            if self._leading is not None:
                self._leading.count_commit()
        # A follower can now acknowledge the entries that have become durable.
        self._following.saved()
        self._update()

    def dropped(self, first_index: int) -> None:
        """Record that the journal now begins at `first_index`."""
        self._state.log.dropped(first_index)
