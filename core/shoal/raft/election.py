"""Leader election: requesting and granting pre-votes and votes (paper 5.2 and 5.4.1; thesis 4.2.3, 9.6)."""

# Unlike the paper, shoal expects that a disk may be erased, or set back to an earlier state. That adds four rules:
#
# - `next_term` gives each term a random part, so that a node that was set back does not lead the same term twice.
# - A node that may have lost a vote or entries *abstains*: it neither votes nor campaigns.
# - A request names the incarnation that it expects of the voter, so that an erased node cannot vote as its former self.
# - For a while after a crash, the cluster sets `least_log` to the most up-to-date log among the connected voters.
#   Otherwise two members that were set back could outvote the one that has all acknowledged entries.

from __future__ import annotations

from collections.abc import Callable

from shoal.raft.membership import has_quorum
from shoal.raft.messages import AskVote, TimeoutNow, Vote
from shoal.raft.state import TIMEOUT_MS_MAX, State

LOST_MS = 100
"""The maximum random delay before a member campaigns, once it knows that the leader's process has ended."""


class Election:
    """Runs this node's campaigns and responds to other candidates."""

    def __init__(self, state: State, next_term: Callable[[int], int]) -> None:
        self._state = state
        self._next_term = next_term
        self.least_log = (0, 0)
        """The last term and index that a candidate's log must reach, because another voter is known to have them."""
        self._granted: set[str] = set()
        self.transfer = False
        """Whether the leader requested the current campaign, to transfer its leadership."""

    # -- campaigning -----------------------------------------------------------------------------

    def campaign(self, *, transfer: bool = False) -> None:
        """Start a pre-vote or, with `transfer`, go directly to the real election."""
        state = self._state
        state.leader = None
        self.transfer = transfer
        if state.role == "candidate":
            # A quorum granted the pre-vote, but its votes did not arrive in time. Disks or links may have become slower
            # than the timeout, and there is no leader to set a longer one.
            state.timeout_ms = min(2 * state.timeout_ms, TIMEOUT_MS_MAX)
        # This restarts the election timer, so that the node tries again if no leader emerges.
        state.wait_for_leader()
        # `votes` says that this node is a voter and does not abstain.
        if not state.votes or (state.log.last_term, state.log.last_index) < self.least_log:
            return
        self._granted = set()
        if transfer:
            self._ask_for_votes()
            return
        state.role = "pre-candidate"
        self._ask(state.term + 1, pre=True)
        self._count(state.own.node_id)

    def _ask_for_votes(self) -> None:
        state = self._state
        state.role = "candidate"
        state.term = self._next_term(state.term)
        state.voted_for = state.own.node_id
        self._granted = set()
        self._ask(state.term, pre=False)

    def _ask(self, term: int, *, pre: bool) -> None:
        state = self._state
        log = self._state.log
        for member in state.configuration.members:
            if member.voter and member.node_id != state.own.node_id:
                ask = AskVote(term, log.last_index, log.last_term, member.incarnation, pre, self.transfer)
                state.send(member.node_id, ask)

    def own_vote_saved(self) -> None:
        """Count this node's vote for itself, which is allowed only once the vote is durable."""
        state = self._state
        if state.role == "candidate" and state.voted_for == state.own.node_id and not state.unsaved:
            self._count(state.own.node_id)

    def on_vote(self, sender: str, vote: Vote) -> None:
        """Count a granted vote, once for each node id."""
        state = self._state
        if not vote.granted:
            return
        if vote.pre:
            if state.role == "pre-candidate" and vote.term == state.term + 1:
                self._count(sender)
        elif state.role == "candidate" and vote.term == state.term:
            self._count(sender)

    def _count(self, voter: str) -> None:
        state = self._state
        self._granted.add(voter)
        if has_quorum(state.configuration, self._granted):
            if state.role == "pre-candidate":
                self._ask_for_votes()
            elif state.own.node_id in self._granted:
                state.role = "leader"

    # -- voting ----------------------------------------------------------------------------------

    def ignores_candidate(self, ask: AskVote) -> bool:
        """Return whether to ignore a vote request, and its higher term, because a leader is active (thesis 4.2.3)."""
        state = self._state
        return not ask.transfer and (state.has_recent_leader or state.role == "leader")

    def on_ask_vote(self, sender: str, ask: AskVote) -> None:
        """Grant or refuse a vote or a pre-vote.

        If a request for a real vote has a higher term, the caller must adopt that term first.
        """
        state = self._state
        sound = (
            ask.term >= state.term
            and ask.incarnation == state.own.incarnation
            and not state.abstains
            and state.log.is_no_newer_than(ask.last_index, ask.last_term)
            and (ask.last_term, ask.last_index) >= self.least_log
        )
        if ask.pre:
            granted = sound and ask.term > state.term
            state.send(sender, Vote(ask.term if granted else state.term, granted, pre=True))
            return
        granted = sound and state.leader is None and state.voted_for in ("", sender)
        if granted:
            state.role = "follower"
            state.voted_for = sender
            state.wait_for_leader()
        state.send(sender, Vote(state.term, granted))

    def on_timeout_now(self, _message: TimeoutNow) -> None:
        """Campaign at once, because the leader is transferring leadership to this node."""
        self.campaign(transfer=True)

    def leader_lost(self) -> None:
        """Shorten the election timeout, because the leader's process is known to be gone."""
        state = self._state
        state.leader = None
        # Treat the last contact as expired, because a node with a recent leader ignores candidates.
        state.leader_contact_ms = state.now_ms - state.timeout_ms
        state.election_ms = min(state.election_ms, state.now_ms + state.random.randrange(LOST_MS))
