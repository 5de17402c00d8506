"""Watches the room on the node's disks, and overrides holds before the node must refuse appends.

A disk's *room* is its free space and the free pages of its databases, less what the node has yet to write for entries
that it has already applied. shoal.store.streams.making_room chooses the events.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from shoal.base.findings import Finding, command
from shoal.base.jobs import Failures, Job
from shoal.base.text import counted
from shoal.config import Config
from shoal.storage.disk.files import Files
from shoal.storage.disk.free_space import RETRY_S, FreeSpace
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.writer import Writer
from shoal.store.local import LocalStore
from shoal.store.reads.retention_holds import LOSSES
from shoal.store.streams.making_room import Override, RoomMaker
from shoal.types import Scavenged

PAUSES_S: Final = (0.05, 10.0)
"""The shortest and the longest time between two looks at the disks. Each commit causes a look too."""
IDLE_PAUSE_S: Final = 1.0
FASTEST_BYTES_PER_S: Final = 100_000_000
"""The next look comes before a disk that fills at this rate is nearly full."""
REST_FACTOR: Final = 20
"""After an attempt that has not freed enough, the node rests this many times as long, unless the room shrinks."""
QUOTA_S: Final = 3 * RETRY_S
"""A disk that shows room, but has refused appends for this long, has a quota."""
REPORTED_MS: Final = 86_400_000

_JOB: Final = "making room on the disk"
_WORDS: Final = {
    Override.OWNERS_POLICIES: "shoal's built-in policies have removed {} that your own policies keep",
    Override.SUBSCRIPTIONS: "retention has removed {} that subscriptions, outputs or projections still needed",
    Override.SNAPSHOTS: "retention has removed {} that snapshots still needed",
}

_log: Final = logging.getLogger("shoal.node")


class _Disk(NamedTuple):
    stores: tuple[str, ...]
    room_bytes: int


@dataclass
class _Overridden:
    """The events that have gone despite one kind of hold, in a store. `stream_id` has lost some most recently."""

    events: int = 0
    stream_id: str = ""
    last_ms: int = 0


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
        now_ms: Callable[[], int],
    ) -> None:
        self._data_dir = config.data_dir
        self._files = files
        self._engine = engine
        self._writer = writer
        self._free_space = free_space
        self._failures = failures
        self._stores = stores
        self._now_ms = now_ms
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
        self._applied_index = 0
        self._refusing_since_s = inf
        self._in_vain: dict[tuple[str, ...], tuple[int, float]] = {}
        """For each disk on which too little could go, the room that was left, and the end of the rest."""
        self._overridden: dict[tuple[str, Override], _Overridden] = {}

    async def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    def committed(self) -> None:
        self._woken.set()

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        shortest_s, pause_s = PAUSES_S
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._woken.wait()
            self._woken.clear()
            try:
                pause_s = await self._look()
            except Exception as error:  # noqa: BLE001 - a finding, until an attempt succeeds
                self._failures.report(_JOB, error)
                pause_s = IDLE_PAUSE_S
            else:
                self._failures.clear(_JOB)
            pause_s = max(shortest_s, pause_s)

    async def _look(self) -> float:
        """Make room where it is needed, and return the time until the next look."""
        pause_s = PAUSES_S[1]
        if not any(each.retention.applied() for each in self._stores().values()):
            return pause_s
        is_idle = self._applied_index == self._engine.applied_index
        self._applied_index = self._engine.applied_index
        is_refusing = self._free_space.full is not None
        self._refusing_since_s = min(self._refusing_since_s, self._loop.time()) if is_refusing else inf
        for disk in await self._disks():
            pause_s = min(pause_s, -(lack_bytes := self._lack_bytes(disk)) / FASTEST_BYTES_PER_S)
            left_bytes, until_s = self._in_vain.get(disk.stores, (0, 0.0))
            is_resting = self._loop.time() < until_s and disk.room_bytes > left_bytes - self._step_bytes // 2
            if lack_bytes > 0 and not is_resting:
                await self._make_room(disk.stores)
        return max(pause_s, IDLE_PAUSE_S) if is_idle else pause_s

    def _lack_bytes(self, disk: _Disk) -> int:
        """Return how much more room the disk needs. A negative result is what it has to spare."""
        # The leader goes first, so that members with equal disks do not all remove events.
        leads = any(each.leads for each in self._stores().values())
        lack_bytes = self._least_bytes - (0 if leads else self._step_bytes) - disk.room_bytes
        return max(1, lack_bytes) if self._loop.time() - self._refusing_since_s > QUOTA_S else lack_bytes

    async def _make_room(self, names: tuple[str, ...]) -> None:
        began_s = self._loop.time()
        # What has been removed already may be enough, once its rows are gone.
        await self._writer.reclaim_now(self._step_bytes)
        disk = next((each for each in await self._disks() if each.stores == names), None)
        if disk is None or (lack_bytes := self._lack_bytes(disk)) <= 0:
            return
        # Removals free nothing while the databases are damaged or being copied, so they would only lose events.
        if self._engine.damage or self._engine.pinned:
            is_enough = False
        else:
            stores = [store.retention.spare_events for name, store in self._stores().items() if name in names]
            is_enough = await RoomMaker(stores, lack_bytes, self._step_bytes, self._note).run()
            await self._writer.reclaim_now(self._step_bytes)
        self._refusing_since_s = inf
        self._in_vain.pop(names, None)
        if not is_enough:
            rest_s = max(PAUSES_S[1], REST_FACTOR * (self._loop.time() - began_s))
            left = next((each for each in await self._disks() if each.stores == names), disk)
            self._in_vain[names] = left.room_bytes, self._loop.time() + rest_s

    async def _disks(self) -> list[_Disk]:
        return await self._writer.run(self._measure)

    def _measure(self) -> list[_Disk]:
        """Return the disks that have stores. This runs on the writer thread."""
        engine = self._engine
        by_device = defaultdict[int, list[str]](list)
        for name, store in engine.stores.items():
            by_device[store.db.path.parent.stat().st_dev].append(name)
        disks = []
        for device, names in by_device.items():
            databases = [engine.stores[name].db for name in names]
            room_bytes = self._files.free_bytes(databases[0].path.parent) + sum(
                each.free_bytes for each in databases
            )
            # A commit writes its rows to the WAL, and a checkpoint then writes them again.
            room_bytes -= 2 * engine.bytes_pending
            if device == self._data_dir.stat().st_dev:
                room_bytes -= self._free_space.missing_reserve_bytes
            disks.append(_Disk(tuple(names), room_bytes))
        return disks

    def _note(self, override: Override, store: str, done: Scavenged) -> None:
        self._forget_old()
        known = self._overridden.setdefault((store, override), _Overridden())
        if not known.events:
            _log.warning(
                "the disk is nearly full, so in store %s %s", store, _WORDS[override].format("events")
            )
        known.events += done.events
        known.stream_id = done.stream_id
        known.last_ms = self._now_ms()

    def _forget_old(self) -> None:
        since_ms = self._now_ms() - REPORTED_MS
        self._overridden = {key: each for key, each in self._overridden.items() if each.last_ms > since_ms}

    async def findings(self, *, names: bool) -> list[Finding]:
        self._forget_old()
        found = []
        for (store, override), known in self._overridden.items():
            what = (
                f"the disk is nearly full, so {_WORDS[override].format(counted(known.events, 'old event'))}"
            )
            what += f", most recently from {known.stream_id!r}" if names else ""
            remedy = "Free some space, or move the data to a larger disk"
            if override is Override.OWNERS_POLICIES:
                remedy += ". Otherwise give your own policies stricter limits"
            else:
                remedy += f". {command(store, 'retention', 'list')} shows what holds old events"
            if override is Override.SUBSCRIPTIONS:
                remedy += f", and {command(store, 'read', LOSSES)} what subscriptions and outputs have lost"
            subject = override.name.lower()
            found.append(
                Finding(
                    "retention-overridden", "warning", what, remedy, subject, {"count": known.events}
                ).in_store(store)
            )
        return found
