"""Notices that this node's history has forked, because a disk was rolled back or copied, or has lost writes.

Whoever holds a committed entry that this history lacks has proof of a fork. Members and backups both name their last
entry, and it is compared with the terms of this node's log (`shoal.raft.entry_ids`). A proof is saved, and stays until
the owner has dealt with it. The leader responds to it with a new history id, so that saved positions are refused.
"""

# For example, a backup ends with entry 150 of term A. The node's disk is rolled back to entry 100, and the node writes
# another entry 150 in term B. Terms have a random part, so A and B differ, which proves the fork.
#
# The comparison must still work after the journal has dropped these entries. So the node saves *bounds*: the (index,
# term) of the committed entries on both sides of each change of term. They imply the terms in between.

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.base.jobs import Job
from shoal.consensus.driver import RaftDriver
from shoal.consensus.membership_changes import MembershipChanges
from shoal.errors import Unavailable
from shoal.node.state_file import StateFile, Workplace
from shoal.raft.entry_ids import EntryId, are_incompatible, term_between
from shoal.raft.history import after_fork, history_id
from shoal.raft.log import Configuration
from shoal.raft.membership import is_retired
from shoal.storage.dependencies import Dependencies
from shoal.system.node_files import FORKS_FILE, TERMS_FILE

BOUNDS_MAX: Final = 2_000
"""Each term has two bounds: its first entry and its last."""
PROOFS_KEPT: Final = 32


class _Proofs(msgspec.Struct, frozen=True):
    """What the data directory `incarnation` knows to have forked from it.

    `members` has the incarnations of other nodes. `history` is this node's id at the time when the backups in `folders`
    proved to have other entries under that id.
    """

    incarnation: bytes
    members: tuple[bytes, ...] = ()
    history: str = ""
    folders: tuple[str, ...] = ()


class Forks(Job):
    """The proofs of forks that one node has, and the terms that its journal has forgotten."""

    def __init__(
        self,
        driver: RaftDriver,
        changes: MembershipChanges,
        cluster_id: str,
        dependencies: Dependencies,
        workplace: Workplace,
    ) -> None:
        self._driver = driver
        self._changes = changes
        self._cluster_id = cluster_id
        self._entropy = dependencies.entropy
        self._bounds_file = StateFile(workplace, TERMS_FILE, tuple[bytes, list[EntryId]])
        self._proofs_file = StateFile(workplace, FORKS_FILE, _Proofs)
        self._bounds: list[EntryId] = []
        self._proofs = _Proofs(driver.own.incarnation)

    async def start(self) -> None:
        own = self._driver.own.incarnation
        log = self._driver.core.log
        saved = await self._bounds_file.load(if_lost="a fork before the journal's first entry goes unnoticed")
        if saved is not None and saved[0] == own:
            # A card may keep this file, and lose the entries that it describes.
            self._bounds = [each for each in saved[1] if each[0] <= log.commit and not log.contradicts(*each)]
        proofs = await self._proofs_file.load(if_lost="a fork that was found earlier may not be reported")
        if proofs is not None and proofs.incarnation == own:
            self._proofs = proofs

    def committed(self) -> None:
        """Save the bounds of new terms, before the journal drops them."""
        bounds = self._driver.core.log.term_bounds()
        if bounds and bounds[-1:] != self._bounds[-1:]:
            self.add_bounds(bounds)

    def bounds(self) -> list[EntryId]:
        """Return the known bounds of terms, for a member that receives the databases in place of the entries."""
        self.committed()
        return self._bounds

    def add_bounds(self, bounds: Iterable[EntryId]) -> None:
        """Save further bounds of this history's terms."""
        self._bounds = sorted({*self._bounds, *bounds})[-BOUNDS_MAX:]
        self._bounds_file.save((self._driver.own.incarnation, self._bounds))

    def contradicts(self, entry_id: EntryId) -> bool:
        """Return whether no history has both this entry and the committed entries of this node."""
        return self._driver.core.log.contradicts(*entry_id) or any(
            are_incompatible(entry_id, each) for each in self._bounds
        )

    def term_at(self, index: int) -> int | None:
        """Return the term of a committed entry, if this node knows it."""
        log = self._driver.core.log
        if (term := log.term_at(index)) is not None:
            return term
        # The log still knows the term of the entry just before its first, so that entry serves as a further bound.
        first = (log.first_index - 1, log.term_at(log.first_index - 1) or 0)
        return term_between(sorted({*self._bounds, first}), index)

    # -- proofs ----------------------------------------------------------------------------------

    def has_forked(self, incarnation: bytes) -> bool:
        """Return whether this node, or a leader of its history, has proof against another node."""
        # When a leader begins a new history, it lists the forked incarnations in the configuration as *retired*.
        return incarnation in self._proofs.members or is_retired(self._driver.configuration, incarnation)

    def note_members(self, incarnations: Iterable[bytes]) -> None:
        """Record that other nodes have another history."""
        members = tuple(dict.fromkeys((*self._proofs.members, *incarnations)))
        self._save(replace(self._proofs, members=members[-PROOFS_KEPT:]))

    @property
    def left_history(self) -> str:
        """The history id under which backups have other entries than this node. Empty once the owner accepts that."""
        return self._proofs.history

    @property
    def left_folders(self) -> tuple[str, ...]:
        """The folders of those backups."""
        return self._proofs.folders

    def note_backups(self, history: str, folder: str) -> None:
        """Record that backups of this node's `history` have other entries."""
        folders = tuple(dict.fromkeys((*self._proofs.folders, folder)))[-PROOFS_KEPT:]
        self._save(replace(self._proofs, history=history, folders=folders))

    def accept_backups(self) -> bool:
        """Forget the proof of the backups at the owner's request, and return whether there was one."""
        return self._save(replace(self._proofs, history="", folders=()))

    def _save(self, proofs: _Proofs) -> bool:
        if is_new := proofs != self._proofs:
            self._proofs = proofs
            self._proofs_file.save(proofs)
        return is_new

    # -- a new history ---------------------------------------------------------------------------

    @property
    def proofs(self) -> tuple[bytes, ...]:
        """The incarnations and the history id that are proven to have forked. Peers get them in the handshake."""
        return (*self._proofs.members, *filter(None, [self._proofs.history.encode()]))

    def is_unsettled(self, proofs: Collection[bytes]) -> bool:
        """Return whether any of `proofs` concerns the present history, which must then end."""
        now = self._driver.configuration
        return bool(_unlisted(now, proofs)) or history_id(now, self._cluster_id, 0).encode() in proofs

    async def settle(self, reported: Collection[bytes] = ()) -> None:
        """On the leader, begin a new history if this node's proofs or the `reported` ones of followers call for it."""
        proofs = {*self.proofs, *reported}

        def change(before: Configuration) -> Configuration:
            is_due = self.is_unsettled(proofs)  # Another call may have come first.
            return after_fork(before, _unlisted(before, proofs), self._entropy) if is_due else before

        if self._driver.serves and self.is_unsettled(proofs):
            with suppress(Unavailable):  # The proof stays, and so the next call tries again.
                await self._changes.make(change)


def _unlisted(configuration: Configuration, proofs: Collection[bytes]) -> list[bytes]:
    """Return the members in `proofs` that the configuration does not list as forked yet."""
    members = (each.incarnation for each in configuration.members)
    return [each for each in members if each in proofs and not is_retired(configuration, each)]
