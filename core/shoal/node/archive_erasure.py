"""Deletes erased streams from this node's archives, in the background.

Each member does this by itself, and for each archive separately, so a disk that is away holds up nothing else. What is
due follows from the databases, and a *pass* over an archive deletes all of it. A state file has a digest of what was
due at each archive's last complete pass. So an interrupted pass is repeated, and losing that file only costs a pass.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, TypeVar

import apsw

from shoal.base.findings import Finding
from shoal.base.jobs import Job
from shoal.errors import DatabaseCorrupt
from shoal.node.archives import NodeArchives, Why, how_to_remove
from shoal.node.earlier_restores import shows_replacement
from shoal.node.state_file import StateFile, Workplace
from shoal.raft.history import history_id
from shoal.storage.disk.workers import run_job
from shoal.storage.engine.damage import is_corrupt
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.writer import Writer
from shoal.storage.queries.erasures import erased_streams, erasures_so_far
from shoal.storage.tables.former_histories import (
    former_histories,
    histories_under,
    merged,
    with_ended_histories,
)
from shoal.storage.tables.hash_chain import row_digest
from shoal.store.common.archives import ErasedStreams
from shoal.store.common.ports import Consensus
from shoal.system.node_files import ERASED_ARCHIVES_FILE

T = TypeVar("T")

RETRY_S = 2.0

_DAMAGED: Final = Why("the databases are damaged", "Repair or salvage them")


class ArchiveErasure(Job):
    """Runs the passes of one node.

    `flush` passes all decided entries to the writer. `may_finish` tells whether `close` first tries to complete what is
    pending.
    """

    def __init__(
        self,
        archives: NodeArchives,
        engine: Engine,
        writer: Writer,
        consensus: Consensus,
        workplace: Workplace,
        *,
        flush: Callable[[], None],
        has_databases: Callable[[], bool],
        may_finish: Callable[[], bool],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._archives = archives
        self._engine = engine
        self._writer = writer
        self._consensus = consensus
        self._data_dir = workplace.data_dir
        self._flush = flush
        self._has_databases = has_databases
        self._may_finish = may_finish
        self._failed = failed
        self._file = StateFile(workplace, ERASED_ARCHIVES_FILE, dict[str, str])
        self._due: dict[str, str] = {}
        """Maps each archive to a digest of its path and of all that must leave it. Empty if nothing was erased."""
        self._done: dict[str, str] = {}
        self._obstacles: dict[str, Why] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._closing = asyncio.Event()

    async def start(self) -> None:
        if self._archives.paths:
            self._done = await self._file.load(if_lost="the archives are searched again") or {}
            await self.look()

    async def look(self) -> None:
        """Begin to delete the streams whose erasure the databases have by now. This does not wait for an archive."""
        if not (self._archives.paths and self._has_databases()):
            return
        with suppress(DatabaseCorrupt):  # the erasure of the databases finds the damage too, and reports it
            stores = await run_job(self._writer, partial(self._read, erasures_so_far))
            due = [(name, histories, so_far) for name, histories, so_far in stores if so_far[0]]
            paths = self._archives.paths.items() if due else ()
            self._due = {name: row_digest([bytes(path), due]).hex() for name, path in paths}
        for name in self.pending:
            if not self._closing.is_set() and (name not in self._tasks or self._tasks[name].done()):
                self._tasks[name] = asyncio.create_task(self._run(name))

    @property
    def pending(self) -> list[str]:
        """The archives that may still have an erased stream."""
        return [name for name, digest in sorted(self._due.items()) if self._done.get(name) != digest]

    def problems(self) -> list[str]:
        """Return a message for the operator about each archive that is pending."""
        return [self._finding(name).what for name in self.pending]

    async def findings(self, *, names: bool) -> list[Finding]:  # noqa: ARG002 - no stream is named
        return [*map(self._finding, self.pending)]

    def _finding(self, name: str) -> Finding:
        what = f"erasure is pending: deleted data may still be in the archive {name!r}"
        if (why := self._obstacles.get(name)) is None:
            return Finding("erasure", "info", f"{what}, and erasing it is in progress", "", f"archive {name}")
        remedy = f"{why.remedy}. If the disk will not return, {how_to_remove(name)}"
        return Finding("erasure", "warning", f"{what}, because {why.reason}", remedy, f"archive {name}")

    async def close(self) -> None:
        if self._may_finish():
            self._flush()
            await self.look()
        else:
            for task in self._tasks.values():
                task.cancel()
        self._closing.set()
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    async def _run(self, name: str) -> None:
        try:
            while name in self.pending:
                is_last = self._closing.is_set()
                if not await self._pass(name):
                    if is_last:
                        return
                    with suppress(TimeoutError):
                        await asyncio.wait_for(self._closing.wait(), RETRY_S)
        except Exception as error:  # noqa: BLE001 - reported to the node, which stops
            self._failed(error)

    async def _pass(self, name: str) -> bool:
        """Return whether the pass was complete."""
        digest = self._due[name]
        try:
            why = await self._archives.erase(name, self._erased)
        except DatabaseCorrupt:
            why = _DAMAGED
        if why is not None:
            self._obstacles[name] = why
            return False
        self._obstacles.pop(name, None)
        self._done[name] = digest
        self._file.save(self._done)
        return True

    async def _erased(self) -> list[ErasedStreams]:
        stores = await run_job(self._writer, partial(self._read, erased_streams))
        return [ErasedStreams(name, histories, frozenset(ids)) for name, histories, ids in stores if ids]

    def _read(self, query: Callable[[apsw.Connection], T]) -> list[tuple[str, Sequence[str], T]]:
        """Return each store's name, all its history ids, and the result of `query`. This runs on the writer thread."""
        engine = self._engine
        stores = sorted(engine.created.items())
        configuration = self._consensus.configuration
        cluster_id = engine.identity.cluster_id
        # After a recovery, the log has the new configuration before the catalogue does.
        meta = engine.catalog.meta | with_ended_histories(
            engine.catalog.meta, configuration, cluster_id, stores
        )
        is_replacement = shows_replacement(self._data_dir, meta, history_id(configuration, cluster_id, 0))
        histories = merged(
            former_histories(meta, is_replacement=is_replacement),
            histories_under(configuration, cluster_id, stores),
        )
        try:
            return [(key[0], histories[key], query(engine.stores[key[0]].db.connection)) for key in stores]
        except apsw.Error as error:
            if is_corrupt(error):
                raise DatabaseCorrupt(str(error)) from error
            raise
