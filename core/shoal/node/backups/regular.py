"""Backs the node up to `backup_dir`, remembers the last backup of any kind, and reports regular ones that stop.

Regular backups are of two kinds. The node makes its *own* by running a *keeper*, which adds to `backup_dir` in rounds.
*Remote* ones are made by a keeper on another machine, which calls `changes` and then `reported`. For either kind, the
member records a *promise* in the store, so that the backups are missed even if that member is gone.

Two tasks run in the background. `_keep` runs the node's keeper, and `_watch` renews the promise and notes whether the
members with promises are running. `findings` reports backups as stopped once `MISSED_ROUNDS` intervals have passed
without a sign of life, or without any member that has promised them. A node that has lost its `backup_dir` keeps its
promise, and reports that at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from shoal.base.findings import Finding
from shoal.base.installation import fitting
from shoal.base.jobs import Job
from shoal.base.polling import sleep_in_step
from shoal.errors import ShoalError, Unavailable
from shoal.model.backup_rounds import Changes, Cursor, FolderFacts
from shoal.node.archives import why_unwritable
from shoal.node.backups.ports import BackedUpNode
from shoal.node.backups.promises import Promises
from shoal.node.backups.source import NodeSource
from shoal.node.state_file import StateFile, Workplace
from shoal.storage.disk.marked import marked_device
from shoal.storage.disk.workers import Worker, run_job
from shoal.system.node_files import BACKUP_FILE
from shoal.types import timestamp

if TYPE_CHECKING:
    from shoal.node.backups.secrets_writer import SecretsWriter
    from shoal.storage.backups.layout import Line

SAVE_MS: Final = 3_600_000
"""Regular backups are noted on the card this often, and when the node stops."""
MISSED_ROUNDS: Final = 3
GRACE_MS: Final = 10_000
RETRY_MS: Final = 60_000
"""Another machine notices within this time that the node is back."""
WATCH_S: Final = 2.0
ABSENT_MS: Final = 3_600_000
"""The longest wait for a member that watches backups, because every restart begins the wait again."""
WARNING_MS: Final = 86_400_000
"""How long the keeper's latest warning is shown."""
_CHECK_REMOTE: Final = "Check `shoal backup DIR --every` there, with its address and token"
_TO_END: Final = "If they are to end, run `shoal backup DIR --last`"

_log: Final = logging.getLogger("shoal.node")


class _State(msgspec.Struct, frozen=True):
    """What the node remembers about backups across restarts."""

    # This is when the last backup of any kind was made.
    last_us: int | None = None
    # These are the time of the last remote backup, and the interval that its keeper has promised, or 0 if none has.
    remote_us: int = 0
    every_ms: int = 0
    # This says that the promise was also recorded in the store. If such a promise is gone from the store, it has been
    # withdrawn, perhaps through another member.
    is_recorded: bool = False


def _is_overdue(silent_ms: int, every_ms: float) -> bool:
    return silent_ms > MISSED_ROUNDS * every_ms + GRACE_MS


class RegularBackups(Job):
    """The backups of one node."""

    def __init__(
        self,
        node: BackedUpNode,
        workplace: Workplace,
        source: NodeSource,
        closes_in_order: Callable[[], bool],
        secrets: SecretsWriter | None,
    ) -> None:
        self._config = node.config
        self._dependencies = node.dependencies
        self._clock = node.dependencies.clock
        self._runs = node.backup_runs
        self._promises = Promises(node)
        self._present_ms: dict[bool, int] = {}
        """When a member with a promise was last present, by the promise's `is_remote`."""
        self.source = source
        self._secrets = secrets
        self._stale_secrets: list[Path] = []
        """The files of secrets in the folder of a node that has no setting for a key, and so cannot renew them."""
        self._file = StateFile(workplace, BACKUP_FILE, _State)
        self._state = self._saved = _State()
        self._remote_ms = self._active_ms = self._clock.monotonic_ms()
        """When another machine's backups, and this node's own, last showed a sign of life."""
        self._save_at_ms = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._failure: Finding | None = None
        self._failed_midway = False
        self._has_committed = asyncio.Event()
        self._warning = (0, "")
        """The monotonic time until which the keeper's latest warning is shown, and its text."""
        self._closes_in_order = closes_in_order

    async def start(self) -> None:
        self._state = self._saved = await self._file.load(if_lost="the last backup is unknown") or _State()
        self.source.note_start(self._state.last_us)
        # `_remote_ms` starts at the present, so a node that restarts often would never report stopped remote backups.
        # Find out how long they have certainly been missing. One may have come up to `SAVE_MS` after the saved time.
        silent_ms = self._clock.epoch_ms() - self._state.remote_us // 1_000 - SAVE_MS
        # Backdate the last sign of life, but leave the other machine `RETRY_MS` to find this node again.
        self._remote_ms -= max(0, min(silent_ms, MISSED_ROUNDS * self._state.every_ms - RETRY_MS))
        if self._secrets:
            await self._secrets.read()  # so that a new node has its key as soon as it is ready
        self._tasks.append(asyncio.create_task(self._watch()))
        if self._config.backup_dir is not None:
            self._tasks.append(asyncio.create_task(self._keep(self._config.backup_dir)))

    def committed(self) -> None:
        self._has_committed.set()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        self._save()

    @property
    def last_us(self) -> int | None:
        """When a backup last held all that the node had, or None if there never was one."""
        return self._state.last_us

    async def changes(self, cursor: Cursor, folder: FolderFacts) -> Changes:
        """Return what follows `cursor`, for a keeper on another machine."""
        return await self.source.changes(cursor, folder)

    async def reported(self, every_ms: int | None, *, is_busy: bool) -> None:
        """Note another machine's backup, or with `is_busy` that its round is still advancing."""
        if is_busy:
            self._remote_ms = self._clock.monotonic_ms()
            return
        is_recorded = False
        try:
            is_recorded = every_ms is not None and await self._promises.set(every_ms, is_remote=True)
        finally:
            self.made(every_ms, is_recorded=is_recorded)

    def made(self, every_ms: int | None = None, *, is_recorded: bool = False) -> None:
        """Note a backup. Another machine promises the next with `every_ms`, and withdraws the promise with 0."""
        now_us = self._now_us()
        # `served` follows the backup file that a client has fetched. Once the file is sent, `ends_ms` is set, and the
        # run is kept only to give the client time to check the file. A completed backup ends that wait.
        if self._runs.served and self._runs.served.ends_ms is not None:
            self._runs.served = None
        self._state = msgspec.structs.replace(self._state, last_us=now_us)
        if every_ms is not None:
            self._state = _State(now_us, now_us, every_ms, is_recorded)
            self._remote_ms = self._clock.monotonic_ms()
        if self._state.every_ms != self._saved.every_ms or self._clock.monotonic_ms() >= self._save_at_ms:
            self._save()

    def _save(self) -> None:
        if self._state != self._saved:
            self._file.save(self._state)
            self._saved, self._save_at_ms = self._state, self._clock.monotonic_ms() + SAVE_MS

    async def findings(self, *, names: bool) -> list[Finding]:  # noqa: ARG002 - no stream is named
        state = self._state
        path = self._config.backup_dir
        # A run is the making of one backup file. Its `share` is how much is done, from 0 to 1.
        own_run = self._runs.own
        client_run = self._runs.served
        findings = own_run.findings(f"to {path}", "backup-failed") if own_run else []
        findings += client_run.findings("for a client", "backup-stopped") if client_run else []
        now_ms = self._clock.monotonic_ms()
        # A failure at the start of a backup, as with a missing disk, is hidden once the next attempt writes data. A
        # failure midway, as with too small a disk, would probably recur, so it is shown until a round succeeds.
        if self._failure is not None and (self._failed_midway or not (own_run and own_run.share)):
            findings.append(self._failure)
        elif path is not None and _is_overdue(
            now_ms - max(self._active_ms, own_run.moved_ms if own_run else 0),
            self._config.backup_every * 1_000,
        ):
            what = f"backups have stopped, because {path} does not respond"
            findings.append(Finding("backup-failed", "warning", what, "Check the disk or the share's server"))
        # A remote keeper makes no rounds while it fetches a long backup. As long as that backup advances, the keeper's
        # silence therefore counts only up to the backup's start.
        silent_until_ms = (
            client_run.began_ms
            if client_run and client_run.is_running() and not client_run.is_stalled()
            else now_ms
        )
        is_withdrawn = state.is_recorded and not self._promises.own(is_remote=True)
        if (
            state.every_ms
            and not is_withdrawn
            and _is_overdue(silent_until_ms - self._remote_ms, state.every_ms)
        ):
            what = f"the regular backups by another machine have stopped: the last was at {timestamp(state.remote_us)}"
            findings.append(Finding("backup-stopped", "warning", what, f"{_CHECK_REMOTE}. {_TO_END}"))
        if self._secrets and self._secrets.failure:
            findings.append(self._secrets.failure)
        elif self._config.backup_key_file and path is None:
            what = "tokens and secrets are not backed up, because they go only to the node's own backup_dir"
            findings.append(
                Finding("backup-secrets", "info", what, "Set backup_dir, or remove backup_key_file")
            )
        elif self._stale_secrets:
            what = (
                "tokens and secrets are no longer backed up, because the node has no `backup_key_file`, so a restore "
                "would bring back the tokens that you revoke"
            )
            remedy = f"Set `backup_key_file` again, or delete {' and '.join(map(str, self._stale_secrets))}"
            findings.append(Finding("backup-secrets", "warning", what, remedy))
        if now_ms < self._warning[0]:
            findings.append(Finding("backup-directory", "info", self._warning[1], ""))
        return [*findings, *self._missed(now_ms)]

    def _missed(self, now_ms: int) -> Iterator[Finding]:
        """Report this node's promise if it lacks a directory, and each kind whose members have long been absent."""
        if self._config.backup_dir is None and (own := self._promises.own(is_remote=False)):
            whose = f"of the node {own.node_id}"
            what = f"the regular backups {whose} have stopped, because it was started without `backup_dir`"
            yield Finding("backup-stopped", "warning", what, f"Set `backup_dir` again. {_TO_END}", whose)
        for is_remote, present_ms in self._present_ms.items():
            promises = [each for each in self._promises.known if each.is_remote == is_remote]
            if not promises or any(map(self._promises.is_present, promises)):
                continue
            if now_ms - present_ms > ABSENT_MS or _is_overdue(now_ms - present_ms, promises[-1].every_ms):
                whose = "by another machine" if is_remote else f"of the node {promises[-1].node_id}"
                what = f"the regular backups {whose} have stopped since a restore or the loss of a member"
                resume = fitting(
                    "Set `backup_dir` on a running node", card="Approve a disk with `shoal device disk`"
                )
                remedy = _CHECK_REMOTE if is_remote else resume
                yield Finding("backup-stopped", "warning", what, f"{remedy}. {_TO_END}", whose)

    async def _watch(self) -> None:
        while True:
            await sleep_in_step(WATCH_S)
            self._has_committed.clear()
            is_settled = await self._promise()
            for is_remote in (False, True):
                known = (each for each in self._promises.known if each.is_remote == is_remote)
                if any(map(self._promises.is_present, known)) or is_remote not in self._present_ms:
                    self._present_ms[is_remote] = self._clock.monotonic_ms()
            if is_settled and self._config.mode == "single":
                # There is no other member to watch, and the record changes only with the databases.
                await self._has_committed.wait()

    async def _promise(self) -> bool:
        """Record whether this node makes regular backups, and return whether that needs no further attempt."""
        # A setting can get lost by accident, so its absence withdraws no promise. But a card loses its directory only
        # when the owner tells it to forget the disk.
        without_directory = 0 if self._dependencies.installation == "card" else None
        every_ms = round(self._config.backup_every * 1_000) if self._config.backup_dir else without_directory
        # A missing leader and damage have their own findings, and `_watch` tries again.
        with suppress(ShoalError):
            # `set` returns False if there is no store yet. That calls for another attempt only if there is something
            # to promise.
            return await self._promises.set(every_ms, is_remote=False) or not every_ms
        return False

    async def _keep(self, path: Path) -> None:
        # Imported late, to save memory on a node without a directory for backups.
        from shoal.storage.backups.directory import BackupDirectory
        from shoal.storage.backups.keeper import Keeper
        from shoal.storage.backups.loop import keep_up, last_round

        worker = self._dependencies.workers("backup-dir", 1)
        every_s = self._config.backup_every
        files = self._dependencies.files
        directory = BackupDirectory(path, partial(marked_device, path), self._advance, files)
        keeper = Keeper(directory, self.source, worker, now_us=self._now_us, warn=self._warn)
        # A change of a secret ends the pause between rounds, so that a revocation soon reaches the backups.
        pause = self._secrets.pause if self._secrets else asyncio.sleep
        if self._secrets:
            keeper.add_secrets = partial(self._secrets.write, directory, worker, self._warn)
        else:
            keeper.add_secrets = partial(self._find_stale_secrets, worker)
        try:
            with suppress(asyncio.CancelledError):  # by `close`, which waits for the last round
                await asyncio.sleep(min(1.0, every_s))
                await self._promise()  # now, so that the first backup has it
                await keep_up(
                    keeper, every_s, stored=self._stored, ended=partial(self._ended, path), pause=pause
                )
            # Back up the latest changes at an orderly shutdown, but not if the node stops because it has failed.
            if self._closes_in_order() and await last_round(keeper):
                await self._stored()
        finally:
            worker.submit(worker.close)  # without waiting, because a share may hang permanently

    async def _find_stale_secrets(self, worker: Worker, line: Line) -> None:
        from shoal.storage.backups.layout import versions_in  # late, like the imports of `_keep`

        self._stale_secrets = await run_job(worker, partial(versions_in, line.path))

    async def _stored(self) -> None:
        self.made()

    async def _ended(self, path: Path, error: Exception | None, failures: int) -> None:
        if error is None:
            self._failure = None
            self._failed_midway = False
        else:
            # `share` is how much of the backup was done, so it is 0 if the backup failed at its start.
            self._failed_midway |= bool(self._runs.own and self._runs.own.share)
            # Unavailable usually passes by itself, so it is reported only after several failures in a row.
            if failures >= MISSED_ROUNDS or not isinstance(error, Unavailable):
                self._fail(error, path)
        self._active_ms = self._clock.monotonic_ms()
        self._runs.own = None

    def _advance(self, _size: int) -> None:
        """Note on the worker's thread that the disk responds."""
        if run := self._runs.own:
            run.advance()
        self._active_ms = self._clock.monotonic_ms()

    def _fail(self, error: Exception, path: Path) -> None:
        why = why_unwritable(error, path, "backup_dir") if isinstance(error, OSError) else None
        reason, remedy = why or (str(error), "The node tries again by itself")
        finding = Finding("backup-failed", "warning", f"a backup failed: {reason}", remedy)
        if finding != self._failure:
            _log.warning("%s", finding, exc_info=None if isinstance(error, ShoalError | OSError) else error)
        self._failure = finding

    def _warn(self, text: str) -> None:
        if text != self._warning[1]:
            _log.warning("%s", text)
        self._warning = self._clock.monotonic_ms() + WARNING_MS, text

    def _now_us(self) -> int:
        return self._clock.epoch_ms() * 1_000
