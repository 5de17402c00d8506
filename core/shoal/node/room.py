"""Watches the room on the node's disks, and overrides holds before the node must refuse appends.

A disk's *room* is its free space and the free pages of its databases, less what the node has yet to write for entries
that it has already applied. shoal.store.streams.making_room chooses the events.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from shoal.base.jobs import Failures, Job
from shoal.config import Config
from shoal.node.journal_retention import JournalRetention
from shoal.storage.disk.files import Files
from shoal.storage.disk.free_space import RETRY_S, FreeSpace
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.writer import Writer
from shoal.store.local import LocalStore
from shoal.store.pipeline.sequencer import Sequencer

PAUSE_S: Final = 10.0
"""The longest time between two looks at the disks, which other programs may fill too."""
COMMIT_FACTOR: Final = 6
"""A commit needs up to this many times the size of its entries.

With their indexes, events of just over half a page take almost three times their size, in the WAL and in the database.
"""
REST_FACTOR: Final = 20
"""After an attempt that has not freed enough, the node rests this many times as long, unless the room shrinks."""
QUOTA_S: Final = 3 * RETRY_S
"""A disk that shows room, but has refused appends for this long, has a quota."""

_JOB: Final = "making room on the disk"


class _Disk(NamedTuple):
    stores: tuple[str, ...]
    room_bytes: int


class Room(Job):
    """Makes room on each disk that is nearly full. Every member does so, because each stores all events."""

    def __init__(
        self,
        config: Config,
        files: Files,
        engine: Engine,
        writer: Writer,
        free_space: FreeSpace,
        failures: Failures,
        *,
        stores: Callable[[], Mapping[str, LocalStore]],
        sequencer: Sequencer,
        journal_retention: JournalRetention,
    ) -> None:
        self._data_dir = config.data_dir
        self._files = files
        self._engine = engine
        self._writer = writer
        self._free_space = free_space
        self._failures = failures
        self._stores = stores
        self._allowance = sequencer.allowance
        self._journal_retention = journal_retention
        self._flush = sequencer.decider.flush
        """Passes the applied entries on to the writer."""
        storage = config.storage
        # Appends stop once the journal's next segment would leave less than half of the reserve's size free. The other
        # half of this margin takes the appends that arrive while room is made.
        margin_bytes = max(storage.reserve_bytes, 2 * storage.segment_bytes)
        self._least_bytes = storage.segment_bytes + margin_bytes
        """With less room, a disk is nearly full."""
        self._step_bytes = margin_bytes // 4
        """How much more than that is freed, so that removals are not needed after each append."""
        self._loop = asyncio.get_running_loop()
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._refusing_since_s = inf
        self._in_vain: dict[tuple[str, ...], tuple[int, float]] = {}
        """For each disk on which too little could go, the room that was left, and the end of the rest."""

    async def start(self) -> None:
        self._allowance.ask = self._woken.set
        self._allowance.grant(self._step_bytes, inf)
        self._task = asyncio.create_task(self._run())

    def committed(self) -> None:
        self._woken.set()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(PAUSE_S):
                    await self._woken.wait()
            self._woken.clear()
            try:
                await self._look()
            except Exception as error:  # noqa: BLE001 - a finding, until an attempt succeeds
                self._failures.report(_JOB, error)
                self._allowance.grant(self._step_bytes, inf)
            else:
                self._failures.clear(_JOB)

    async def _look(self) -> None:
        """Make room where it is needed, and say how much may be written before the next look."""
        if not any(each.retention.applied() for each in self._stores().values()):
            self._allowance.grant(self._step_bytes, inf)
            return
        is_refusing = self._free_space.full is not None
        self._refusing_since_s = min(self._refusing_since_s, self._loop.time()) if is_refusing else inf
        disks = await self._disks()
        for disk in disks:
            left_bytes, until_s = self._in_vain.get(disk.stores, (0, 0.0))
            is_resting = self._loop.time() < until_s and disk.room_bytes > left_bytes - self._step_bytes // 2
            if self._lack_bytes(disk) > 0 and not is_resting:
                await self._make_room(disk.stores)
                disks = await self._disks()
        # Appends that use up the margin wait for the next look. If nothing more can go, they fill the disk as usual.
        spare_bytes = min((each.room_bytes for each in disks), default=0) - self._least_bytes
        most_bytes = (max(0, spare_bytes) + 2 * self._step_bytes) / (1 + COMMIT_FACTOR)
        self._allowance.grant(most_bytes / 2, most_bytes)

    def _lack_bytes(self, disk: _Disk) -> int:
        """Return how much more room the disk needs. A negative result is what it has to spare."""
        # The leader goes first, so that members with equal disks do not all remove events.
        leads = any(each.leads for each in self._stores().values())
        lack_bytes = self._least_bytes - (0 if leads else self._step_bytes) - disk.room_bytes
        return max(1, lack_bytes) if self._loop.time() - self._refusing_since_s > QUOTA_S else lack_bytes

    async def _make_room(self, names: tuple[str, ...]) -> None:
        began_s = self._loop.time()
        # What has been removed already may be enough, once its rows are gone.
        await self._reclaim()
        disk = next((each for each in await self._disks() if each.stores == names), None)
        if disk is None or (lack_bytes := self._lack_bytes(disk)) <= 0:
            return
        # Removals free nothing while the databases are damaged or being copied, so they would only lose events.
        if self._engine.damage or self._engine.pinned:
            is_enough = False
        else:
            from shoal.store.streams.making_room import RoomMaker  # late, because few nodes ever need it

            stores = [
                store.retention.spare_events() for name, store in self._stores().items() if name in names
            ]
            is_enough = await RoomMaker(stores, lack_bytes, self._step_bytes).run()
            await self._reclaim()
        self._refusing_since_s = inf
        self._in_vain.pop(names, None)
        if not is_enough:
            rest_s = max(PAUSE_S, REST_FACTOR * (self._loop.time() - began_s))
            left = next((each for each in await self._disks() if each.stores == names), disk)
            self._in_vain[names] = left.room_bytes, self._loop.time() + rest_s

    async def _reclaim(self) -> None:
        self._flush()
        # A commit replaces the estimate for its entries by what they really take, so that no event goes for a guess.
        await self._writer.reclaim_now(self._step_bytes // COMMIT_FACTOR)
        await self._journal_retention.drop_now()

    async def _disks(self) -> list[_Disk]:
        self._flush()
        return await self._writer.run(self._measure)

    def _measure(self) -> list[_Disk]:
        """Return the disks that have stores. This runs on the writer thread."""
        engine = self._engine
        by_device = defaultdict[int, list[str]](list)
        for name, store in engine.stores.items():
            store.db.measure()  # A removal may have freed pages since the last commit.
            by_device[store.db.path.parent.stat().st_dev].append(name)
        disks = []
        for device, names in by_device.items():
            databases = [engine.stores[name].db for name in names]
            room_bytes = self._files.free_bytes(databases[0].path.parent) + sum(
                each.free_bytes for each in databases
            )
            room_bytes -= COMMIT_FACTOR * engine.bytes_pending
            if device == self._data_dir.stat().st_dev:
                room_bytes -= self._free_space.missing_reserve_bytes
            disks.append(_Disk(tuple(names), room_bytes))
        return disks
