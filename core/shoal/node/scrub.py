"""Verifies a node's databases in the background, about once a month, so that damage is found before a read meets it.

The work is done in steps of a few milliseconds, with much longer rests between them. How far it has come is saved.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.jobs import Job
from shoal.node.scrub_schedule import Schedule, finished_at
from shoal.node.state_file import StateFile, Workplace
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.engine import Engine
from shoal.storage.tables.verify_store import Bookmark, Effect
from shoal.storage.verify import GradualCheck
from shoal.system.heap import trim_heap
from shoal.system.node_files import PROGRESS_FILE

START_S: Final = 60.0
"""The delay after a start, which leaves the disk to recovery and gives the clock time to be set."""
LOOK_S: Final = 3_600.0
"""How often a waiting node looks whether a verification is due."""
REST_RATIO: Final = 19
"""Each step is followed by a rest of this many times its processor time, but within `REST_S`."""
WAIT_RATIO: Final = 2
"""The rest is also this many times the step's duration, to spare a slow disk. More would stall on a busy board."""
REST_S: Final = (0.01, 10.0)
"""The shortest and the longest rest."""
SAVE_WAITING_MS: Final = 6 * 3_600_000
SAVE_WORKING_MS: Final = 10 * 60_000
"""The longest intervals between saves. They begin at `START_S` and double, for boards that run only briefly."""

_JOB: Final = "the background verification"


class _Place(msgspec.Struct):
    """Where a verification stands. `store` is empty for the catalogue, and `bookmark` applies only to `file`."""

    store: str = ""
    file: str = ""
    bookmark: Bookmark = msgspec.field(default_factory=Bookmark)


class _Progress(msgspec.Struct):
    """The content of the progress file. `place` is None between verifications."""

    incarnation: bytes
    schedule: Schedule = msgspec.field(default_factory=Schedule)
    place: _Place | None = None


class Scrub(Job):
    """The background verification of one node.

    `damaged` receives the name of a store, which is empty for the catalogue, and what is wrong with it. `files_lock`
    keeps other verifications from reading at the same time, and is held for one step at a time.
    """

    def __init__(
        self,
        engine: Engine,
        dependencies: Dependencies,
        workplace: Workplace,
        *,
        files_lock: asyncio.Lock,
        has_databases: Callable[[], bool],
        damaged: Callable[[str, str, Effect], None],
    ) -> None:
        self._engine = engine
        self._file = StateFile(workplace, PROGRESS_FILE, _Progress)
        self._dependencies = dependencies
        self._clock = dependencies.clock
        self._helper = workplace.helper
        self._files_lock = files_lock
        self._has_databases = has_databases
        self._damaged = damaged
        self._failures = workplace.failures
        self._progress = _Progress(engine.identity.incarnation)
        self._observed_ms = self._saved_ms = self._clock.monotonic_ms()
        self._save_after_ms = 0
        self._processor_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._check: GradualCheck | None = None
        # `close` saves the progress only if this process `_has_looked` at the schedule. While the task `_is_stepping`,
        # `close` waits for it instead of cancelling it.
        self._has_looked = self._is_stepping = self._closed = False

    @property
    def finished_us(self) -> int | None:
        """When the last verification finished, or None if none has."""
        return self._progress.schedule.finished_us

    async def start(self, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep) -> None:
        """Load the saved progress, and continue in the background."""
        saved = await self._file.load(if_lost=f"{_JOB} begins again")
        # Progress that was saved in another data directory says nothing about these files.
        if saved is not None and saved.incarnation == self._progress.incarnation:
            self._progress = saved
        self._task = asyncio.create_task(self._run(sleep))

    async def close(self) -> None:
        """Stop, and save the progress. The `helper` thread must still be running."""
        self._closed = True
        if self._task is not None:
            if not self._is_stepping:  # a step is awaited, because it advances the bookmark
                self._task.cancel()
            await asyncio.wait({self._task})
        if self._has_looked:
            self._observe()
            self._save()

    async def _run(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        await sleep(START_S)
        while not self._closed:
            try:
                if self._has_databases():
                    await self._verify_if_due(sleep)
            except Exception as error:  # noqa: BLE001 - it only reads, so the node can continue
                self._failures.report(_JOB, error)
            if not self._closed:
                await sleep(LOOK_S)

    async def _verify_if_due(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        progress = self._progress
        self._observe()
        if progress.place is None and not progress.schedule.is_due(self._clock.wall()):
            self._save_if_due(SAVE_WAITING_MS)
            return
        progress.place = progress.place or _Place()
        worker = self._dependencies.workers("verify", 1)
        try:
            await self._verify(worker, sleep)
        finally:
            # The clean-up counts as a step, so that `close` cannot cancel it and leave the file and the thread open.
            self._is_stepping = True
            await self._end_check(worker)
            await run_job(worker, trim_heap)
            await run_job(self._helper, worker.close)
            self._is_stepping = False

    async def _verify(self, worker: Worker, sleep: Callable[[float], Awaitable[None]]) -> None:
        while (place := self._progress.place) is not None:
            rest_s = await self._timed_step(worker, place)
            self._failures.clear(_JOB)
            if self._closed:
                return
            self._observe()
            if self._progress.place is not None:
                self._save_if_due(SAVE_WORKING_MS)
                await sleep(rest_s)
        self._progress.schedule = finished_at(self._clock.wall())
        self._save()

    async def _timed_step(self, worker: Worker, place: _Place) -> float:
        """Take one step, and return for how many seconds to rest."""
        async with self._files_lock:
            began_ms = self._clock.monotonic_ms()
            self._is_stepping = True
            self._processor_s = 0.0
            await self._step(worker, place)
            self._is_stepping = False
        took_s = (self._clock.monotonic_ms() - began_ms) / 1000
        return min(max(REST_RATIO * self._processor_s, WAIT_RATIO * took_s, REST_S[0]), REST_S[1])

    def _measured(self, check: GradualCheck) -> tuple[list[tuple[str, Effect]], bool]:
        began_s = time.thread_time()
        result = check.step()
        self._processor_s = time.thread_time() - began_s
        return result

    async def _step(self, worker: Worker, place: _Place) -> None:
        path = self._files().get(place.store)
        if path is not None:
            # A copy from another node makes a new generation, whose rows may have other keys.
            file = f"{self._engine.directory.name}/{path.name}"
            if file != place.file:
                await self._end_check(worker)
                place.file = file
                place.bookmark = Bookmark()
            if self._check is None:
                self._check = GradualCheck(path, place.store, place.bookmark, self._dependencies.vfs)
            problems, finished = await run_job(worker, partial(self._measured, self._check))
            if self._files().get(place.store) != path:
                return  # the store was dropped during the step
            if self._closed and (problems or finished):
                # A closing node takes no reports, so the progress is not saved and the next start repeats this step.
                self._has_looked = False
                return
            for what, effect in problems:
                self._damaged(place.store, what, effect)
            if not finished:
                return
        await self._end_check(worker)
        # Stores are verified in the order of their names, so the name alone says which ones remain.
        next_store = min((name for name in self._files() if name > place.store), default=None)
        self._progress.place = None if next_store is None else _Place(next_store)

    def _files(self) -> dict[str, Path]:
        stores = tuple(self._engine.stores.items())  # a copy, since the writer's thread may add a store
        return {"": self._engine.catalog.path} | {name: store.db.path for name, store in stores}

    async def _end_check(self, worker: Worker) -> None:
        check, self._check = self._check, None
        if check is not None:
            await run_job(worker, check.close)

    def _observe(self) -> None:
        """Tell the schedule how long the node has run since the last call."""
        # A board's clock may be wrong, so the running time and the number of starts can also make a verification due.
        now_ms = self._clock.monotonic_ms()
        elapsed_ms = now_ms - self._observed_ms
        self._observed_ms = now_ms
        self._progress.schedule.observe(elapsed_ms, self._clock.wall(), started=not self._has_looked)
        self._has_looked = True

    def _save_if_due(self, longest_ms: int) -> None:
        if self._observed_ms - self._saved_ms >= min(self._save_after_ms, longest_ms):
            self._save_after_ms = min(max(2 * self._save_after_ms, int(START_S * 1000)), SAVE_WAITING_MS)
            self._save()

    def _save(self) -> None:
        self._saved_ms = self._observed_ms
        self._file.save(self._progress)
