"""Keeps members apart whose committed entries differ, which happens only after disks have lost acknowledged writes.

Each hello names the sender's last committed entry and its *proofs*: the incarnations that it knows to have forked from
it. Two members of different histories refuse each other permanently, so neither overwrites the other. The leader of the
side with a quorum then lists the other side as retired in its configuration, which also informs the members that join
later. See `shoal.node.forks`.

Suppose that A and B are put back to old images of their cards while C is off, and then commit new entries. C returns
with other committed entries at the same indexes. A and B still have a quorum, so they retire C, which is then
*outside*.
"""

from __future__ import annotations

import logging
from typing import Final

from shoal.cluster.announcement import Announcement, decode_announcement
from shoal.cluster.members import Membership
from shoal.consensus.driver import RaftDriver
from shoal.node.forks import Forks
from shoal.peers.hello import FORKED, PeerSeen, Refusal
from shoal.raft.history import mark_of
from shoal.raft.membership import has_quorum, is_retired

_log: Final = logging.getLogger("shoal.cluster")


class ForkedMembers:
    """Compares the histories of the other members with this node's."""

    def __init__(self, driver: RaftDriver, forks: Forks, members: Membership) -> None:
        self._driver = driver
        self._forks = forks
        self._members = members

    def hear(self, seen: PeerSeen) -> None:
        """Look for a proof in a hello."""
        hello = seen.hello
        own = self._driver.own
        # This has two of the sender's lists of members: the `committed` one, and the `latest`, which may yet be
        # discarded.
        announced = decode_announcement(hello.members)
        # A sender is compared only if it lists this node as a member, or at least comes from the same cluster's past.
        if announced is None or not (
            announced.latest.lists(own.node_id, own.incarnation) or self._is_kin(announced)
        ):
            return
        # In the first case, the sender's side has already retired this node, so all its other unretired members have
        # forked from this one. Only a committed list counts, because a leader without a quorum may propose one before
        # it steps down. In the second case, the hello proves only that its sender has forked.
        if is_retired(theirs := announced.committed, own.incarnation):
            others = (each.incarnation for each in theirs.members)
            self._note(hello.node_id, [each for each in others if not is_retired(theirs, each)])
        elif self._members.is_member(hello.node_id, hello.incarnation) and self._proves_fork(announced):
            self._note(hello.node_id, [hello.incarnation])

    def _is_kin(self, announced: Announcement) -> bool:
        """Return whether a node that does not list this one may have been rolled back to before this one joined."""
        # `mark_of` returns the *history mark*, a random value in the cluster's configuration. A rollback or a fork
        # keeps it, so equal marks show a common past. `shoal cluster recover`, with which a survivor continues after
        # the quorum is lost, replaces it. Such a sender has left this node behind on purpose, which
        # `shoal.cluster.admission` treats as a removal.
        #
        # A quorum of 1 means that the sender's data is from a time when the cluster had only one voter. That case is
        # also left to `shoal.cluster.admission`. No member can be added without the only voter, so the newer list of
        # members in a hello shows that voter that its data is an old copy, and it then refuses all peers.
        return (
            mark_of(announced.latest) == mark_of(self._driver.configuration) and announced.latest.quorum > 1
        )

    def _proves_fork(self, announced: Announcement) -> bool:
        core = self._driver.core
        # This is the (index, term) of the last entry that the sender knows to be committed. It is not a history mark.
        last_entry = announced.mark
        if self._driver.own.incarnation in announced.proofs:
            return True
        if last_entry is None:
            return False
        # A leader has written every entry of its term. If this node leads and lacks one, it was rolled back without a
        # restart, as when a virtual machine returns to a snapshot that includes its RAM.
        has_forgotten = (
            core.role == "leader" and last_entry[1] == core.term and last_entry[0] > core.log.last_index
        )
        return has_forgotten or self._forks.contradicts(last_entry)

    def contradicted_by(self, leader: str) -> None:
        """Record that a leader has sent entries that contradict the committed ones here."""
        if (member := self._members.newest.find(leader)) is not None:
            self._note(leader, [member.incarnation])

    def _note(self, node_id: str, incarnations: list[bytes]) -> None:
        if not all(map(self._forks.has_forked, incarnations)):
            _log.error("%s and this node have different acknowledged events: see `shoal status`", node_id)
            self._forks.note_members(incarnations)

    def objection(self, seen: PeerSeen) -> Refusal | None:
        """Return a refusal if a node has another history."""
        if not self._forks.has_forked(seen.hello.incarnation):
            return None
        return Refusal(
            FORKED, f"{seen.hello.node_id} and {self._members.own_id} have different acknowledged events"
        )

    def sides(self) -> tuple[list[str], list[str]]:
        """Return two lists of node ids, of which at least one is empty.

        The first has the members on the side of a fork that has no quorum, which may be this node's side. While that
        is undecided, the second has the members whose history differs from this node's.
        """
        configuration = self._driver.configuration
        committed = self._driver.core.log.committed_configuration
        forked = [each for each in configuration.members if self._forks.has_forked(each.incarnation)]
        others = sorted(each.node_id for each in forked)
        # Either there is no fork, or this side has committed the retirement of the other, and so has the quorum.
        if not others or any(is_retired(committed, each.incarnation) for each in forked):
            return others, []
        own_side = sorted(each.node_id for each in configuration.members if each not in forked)
        # If this side has enough voters for a quorum, the fork is undecided. Otherwise this side can never win.
        return ([], others) if has_quorum(configuration, own_side) else (own_side, [])

    @property
    def is_outside(self) -> bool:
        """Whether so many voters have another history that this node can never have a leader again."""
        return self._members.own_id in self.sides()[0]

    async def settle(self) -> None:
        """On the leader, retire the other side and begin a new history, if this node or a follower knows of a fork."""
        # One change of the configuration does both. Retiring keeps the forked members out. The new history id makes
        # the stores refuse positions that clients have saved, which may refer to the other side's events.
        #
        # The proofs of a member that has acknowledged nothing are left out, because it may itself be on the other side.
        followers = [name for name, (matched, _) in self._driver.core.followers().items() if matched]
        hellos = (seen.hello for name in followers if (seen := self._members.discovered.get(name)))
        announced = filter(None, (decode_announcement(hello.members) for hello in hellos))
        await self._forks.settle([proof for each in announced for proof in each.proofs])
