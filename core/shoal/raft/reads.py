"""Raft's ReadIndex: linearisable reads that do not rely on clocks (Raft thesis, section 6.4).

The leader records its commit index, and then confirms its leadership with a round of heartbeats. Many reads can share
one round. A follower asks the leader for that commit index, and serves the read once it has applied the log up to
there.

A follower's request proves that the follower still accepts the leader. If these two nodes form a quorum, the heartbeat
round is skipped (see docs/design/raft.md).
"""

# In a request, `confirmed` means that the read *needs* this confirmation. Without it, the leader responds with its
# commit index as soon as it knows that. In a result, the index -1 means that the read has failed. `leading` is the
# leader's replication state, and is None on any other node.

from __future__ import annotations

from shoal.raft.membership import has_quorum
from shoal.raft.messages import AskRead, ReadAt, ReadState
from shoal.raft.replication import Replication
from shoal.raft.state import State


class Reads:
    """Pending reads, which either await confirmation on this node or were forwarded to the leader."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._waiting: list[tuple[str, int]] = []
        """The reads that wait for the next heartbeat round or for the leader's first commit, as (member, read id)."""
        # These reads wait until a quorum has responded to the round `_round_number`. They then get `_round_index`, the
        # commit index at the start of that round. A later read cannot join, because the heartbeats were sent before it.
        self._round: list[tuple[str, int]] = []
        self._round_number = 0
        self._round_index = 0
        self._asked: dict[int, tuple[str, int, int]] = {}
        """The pending requests to the leader: maps each message id to (leader, read id, time sent)."""
        # Start at a random id, so that a response to a request from before a restart matches no new request.
        self._next_id = state.random.getrandbits(62)
        # These are the results of this node's own reads. `RaftNode.ready` takes them for the driver.
        self.states: list[ReadState] = []

    def ask(self, read_id: int, leading: Replication | None, *, confirmed: bool) -> None:
        """Start a linearizable read on this node, by requesting a read index from the leader.

        The result is added to `states`. If no leader is known, the read fails at once.
        """
        state = self._state
        if leading is not None:
            self._take(state.own.node_id, read_id, leading, by_round=confirmed)
        elif state.leader is None:
            self.states.append(ReadState(read_id, -1))
        else:
            self._next_id += 1
            self._asked[self._next_id] = (state.leader, read_id, state.now_ms)
            state.send(state.leader, AskRead(state.term, self._next_id, confirmed, state.own.incarnation))

    def on_ask_read(self, sender: str, ask: AskRead, leading: Replication | None) -> None:
        """Handle a follower's request for the read index."""
        if leading is None:
            self._state.send(sender, ReadAt(self._state.term, ask.read_id, -1))
        else:
            by_round = ask.confirmed and not self._is_quorum(sender, ask)
            self._take(sender, ask.read_id, leading, by_round=by_round)

    def _is_quorum(self, sender: str, ask: AskRead) -> bool:
        """Return whether this leader and `sender` form a quorum. A sender whose data was erased does not count."""
        state = self._state
        member = self._state.find(sender)
        if member is None or member.incarnation != ask.incarnation:
            return False
        return has_quorum(state.configuration, (sender, state.own.node_id))

    def _take(self, member: str, read_id: int, leading: Replication, *, by_round: bool) -> None:
        if not by_round and leading.has_committed:
            self._respond(member, read_id, self._state.log.commit)
            return
        self._waiting.append((member, read_id))
        self.resume(leading)

    def resume(self, leading: Replication) -> None:
        """Complete the reads whose heartbeat round a quorum has confirmed, and start a round for waiting reads."""
        if self._round and leading.confirmed_round >= self._round_number:
            served, self._round = self._round, []
            for member, read_id in served:
                self._respond(member, read_id, self._round_index)
        if self._waiting and not self._round and leading.has_committed:
            self._round, self._waiting = self._waiting, []
            self._round_index = self._state.log.commit
            self._round_number = leading.read_round + 1
            # If this node is the only voter, `begin_round` completes the round at once and calls `resume` recursively.
            leading.begin_round()

    def _respond(self, member: str, read_id: int, index: int) -> None:
        if member == self._state.own.node_id:
            self.states.append(ReadState(read_id, index))
        else:
            self._state.send(member, ReadAt(self._state.term, read_id, index))

    def on_read_at(self, sender: str, response: ReadAt) -> bool:
        """Handle a response with a read index. Returns whether it answers a pending request to `sender`."""
        if response.read_id in self._asked and self._asked[response.read_id][0] == sender:
            _, read_id, _ = self._asked.pop(response.read_id)
            self.states.append(ReadState(read_id, response.index))
            return True
        return False

    def expire(self) -> None:
        """Fail the requests that the leader has not answered within an election timeout, presuming a lost message."""
        limit_ms = self._state.now_ms - self._state.timeout_ms
        for wire_id, (_, read_id, asked_ms) in list(self._asked.items()):
            if asked_ms > limit_ms:  # the requests are ordered by time
                break
            del self._asked[wire_id]
            self.states.append(ReadState(read_id, -1))

    def fail(self) -> None:
        """Fail all pending reads, because leadership has changed."""
        for member, read_id in self._waiting + self._round:
            self._respond(member, read_id, -1)
        self._waiting = []
        self._round = []
        self.states.extend(ReadState(read_id, -1) for _, read_id, _ in self._asked.values())
        self._asked.clear()
