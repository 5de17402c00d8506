"""Remembers the folders of backups that a fork has left behind, and where the node's own side of the fork begins."""

# For example, a card is imaged at position 100. The node runs on, and is backed up until position 150. Then the image
# is put back, and the node stores other events from 101 on. The owner must learn that the backups have events which the
# node lacks, and that the two sides agree up to 100.
#
# A *directory* of backups has a *folder* for each history. The program that fills it sends the node a `Cursor` with the
# folder's last log entry: its history id, its index, and a `mark` that tells it from other entries with that index.
# `NodeSource` detects the fork from that, and calls `report`. The *proof* is the history id and the folder's path,
# which `Forks` keeps until the owner accepts the fork. This module keeps the details for the advice.
#
# A disk goes back in time only while its node is off, so the sides part at a start. The node therefore notes the
# positions of its stores at the first start after each backup. `_shared` takes the last noted start whose latest event
# and latest backup are both older than the folder's last backup. In the example, that is at best the start from the
# image, at position 100, because all that the node stores afterwards is newer than the folder.
#
# A wrong clock could make a later start look that old too. But a later start is noted only after another backup, and
# the folder gets none after the fork. So the result can be wrong only if another directory got a backup in between.

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from shlex import quote
from typing import Final

import msgspec
from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.base.jobs import Job
from shoal.errors import ShoalError
from shoal.model.backup_rounds import Cursor, FolderFacts, ForkNotice
from shoal.node.backups.ports import BackedUpNode
from shoal.node.forks import PROOFS_KEPT, Forks
from shoal.node.state_file import StateFile, Workplace
from shoal.observe.fork_findings import of_backups
from shoal.observe.incidents import BackupsForked, LeftFolder, Setup
from shoal.storage.disk.workers import run_job
from shoal.store.local import LocalStore
from shoal.system.node_files import FORKED_BACKUPS_FILE
from shoal.types import EventFilter

STARTS_KEPT: Final = 16

_log: Final = logging.getLogger("shoal.node")


class _Start(msgspec.Struct, frozen=True):
    """The node at a start, with the times of its latest backup and of its latest write."""

    history: str
    backed_up_us: int
    written_us: int
    positions: dict[int, int]
    """The position of each store. The key is the index of the log entry that created the store."""


class _State(msgspec.Struct, frozen=True):
    starts: tuple[_Start, ...] = ()
    folders: tuple[LeftFolder, ...] = ()
    reported: tuple[tuple[str, Cursor], ...] = ()
    """The path and the cursor of each folder that was reported. They stay after the owner has accepted the fork."""
    forked_origins: tuple[str, ...] = ()
    """The histories from which the node was restored, and of which a directory shows that they have forked."""


class ForkedBackups(Job):
    """Reports each such folder once. `Forks` keeps the proof, in the form that earlier releases read too."""

    def __init__(
        self, node: BackedUpNode, forks: Forks, setup: Callable[[], Setup], workplace: Workplace
    ) -> None:
        self.forks = forks
        self._node = node
        self._setup = setup
        self._file = StateFile(workplace, FORKED_BACKUPS_FILE, _State)
        self._state = _State()

    async def start(self) -> None:
        self._state = await self._file.load(if_lost="the advice after a fork is less exact") or _State()
        # The log is all that the owner of an embedded store sees.
        for finding in await self.findings(names=True):
            _log.error("%s", finding)

    def note_start(self, history: str, backed_up_us: int) -> None:
        """Note the stores before this run appends anything, unless no backup was made since the last note."""
        starts = self._state.starts
        created = self._node.engine.created
        if not starts or starts[-1].backed_up_us != backed_up_us:
            stores = self._node.sequencer.decider.stores
            positions = {created[name]: store.state.position for name, store in stores.items()}
            start = _Start(history, backed_up_us, self._written_us(), positions)
            self._save(replace(self._state, starts=(*starts, start)[-STARTS_KEPT:]))

    def note_forked_origin(self, history: str) -> None:
        """Note that the node was restored from one side of a fork, of which another disk may have more."""
        if not self.is_forked_origin(history):
            origins = (*self._state.forked_origins, history)
            self._save(replace(self._state, forked_origins=origins[-PROOFS_KEPT:]))

    def is_forked_origin(self, history: str) -> bool:
        """Return whether `note_forked_origin` was called for a history."""
        return history in self._state.forked_origins

    def lacks_details(self, cursor: Cursor, facts: FolderFacts) -> bool:
        """Return whether an earlier release has reported a folder, and the owner has not accepted that yet."""
        # An earlier release kept only the path, so `_folders` gives such a folder no `last_index`.
        return any(each.path == _path(cursor, facts) and not each.last_index for each in self._folders())

    async def report(self, cursor: Cursor, facts: FolderFacts, *, ends_history: bool) -> None:
        """Report a folder unless that was done. If it `ends_history`, begin a new one if this node leads."""
        folder = await self._described(cursor, facts)
        state = self._state
        key = (folder.path, Cursor(cursor.history, cursor.index, cursor.mark))
        # `ends_history` says that the node still uses the folder's history id. The id must then change, even if the
        # folder was reported before.
        if key in state.reported and not ends_history:
            return
        unaccepted = [each for each in state.folders if each.path in self.forks.left_folders]
        # The proof is saved first, so that a power cut cannot leave a folder that only counts as reported.
        self.forks.note_backups(cursor.history, folder.path)
        if key not in state.reported:
            folders = (*unaccepted, folder)
            reported = (*state.reported, key)
            self._save(replace(state, folders=folders[-PROOFS_KEPT:], reported=reported[-PROOFS_KEPT:]))
            _log.error("%s", self._finding(self._folders()))
        # The files must be written before the history ends. The helper thread saves them before it runs this empty job.
        await run_job(self._node.helper, lambda: None)
        # On the leader, this begins a new history if the proof calls for one.
        await self.forks.settle()

    async def findings(self, *, names: bool) -> list[Finding]:  # noqa: ARG002 - no stream is named
        return [self._finding(folders)] if (folders := self._folders()) else []

    def _finding(self, folders: list[LeftFolder]) -> Finding:
        decider = self._node.sequencer.decider
        fork = BackupsForked(folders, [*decider.stores])
        return of_backups(fork, self._setup(), decider.applied_index, self._written_us())

    def _folders(self) -> list[LeftFolder]:
        """Return the folders that the owner has not accepted. Of an earlier release's, only the paths are known."""
        found = []
        for path in self.forks.left_folders:
            known = [each for each in self._state.folders if each.path == path]
            found += known or [LeftFolder(path, is_own=self.forks.left_history in path)]
        return found

    async def _described(self, cursor: Cursor, facts: FolderFacts) -> LeftFolder:
        shared = self._shared(cursor.history, facts.made_us)
        by_clock = {}
        # The timestamps of events are only a fallback, for when no noted start tells where the sides part.
        for name, store in [] if shared else [*self._node.stores.items()]:
            with suppress(ShoalError):  # Damage has its own finding, and must not hide this one.
                by_clock[name] = await _last_stored_before(store, facts.made_us)
        # An ordinary cursor is of a history that this node has had. Otherwise the cursor names no entry, but carries
        # the notice that the folder's history is a branch which this node was never on.
        is_own = ForkNotice.in_cursor(cursor) is None
        last_index = cursor.index if is_own else facts.last_index
        return LeftFolder(
            _path(cursor, facts), is_own, last_index, facts.made_us, facts.members, shared, by_clock
        )

    def _shared(self, history: str, made_us: int) -> dict[str, int]:
        """Return the position up to which a folder that ends at `made_us` has had each store, or {} if unknown."""
        for start in reversed(self._state.starts):
            if start.history == history and max(start.backed_up_us, start.written_us) < made_us:
                return {
                    name: start.positions.get(at, 0) for name, at in dict(self._node.engine.created).items()
                }
        return {}

    def _written_us(self) -> int:
        return max((each.state.epoch_us for each in self._node.sequencer.decider.stores.values()), default=0)

    def _save(self, state: _State) -> None:
        self._state = state
        self._file.save(state)


def _path(cursor: Cursor, facts: FolderFacts) -> str:
    fork = ForkNotice.in_cursor(cursor)
    history = fork.branch if fork else cursor.history
    # The result is for a shell command in the advice. If the path is not known, a pattern stands in for it.
    return quote(facts.path) if facts.path else f"DIR/shoal-*-{history}*"


async def _last_stored_before(store: LocalStore, epoch_us: int) -> int:
    """Return the position of the last event that was stored before `epoch_us`, or 0.

    This bisects, because the index of times says when events occurred, and not when they were stored.
    """
    low, high = 0, store.head
    while low < high:
        middle = (low + high) // 2
        events = (await store.streams.read_events(EventFilter(), middle, 1, consistency="local")).events
        if events and events[0].epoch_us < epoch_us:
            low = events[0].position
        else:
            high = middle
    return low
