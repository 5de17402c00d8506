"""Jobs of the power-cut tests. Each runs in its own process, records a node's writes and simulates power cuts."""

from __future__ import annotations

import asyncio
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import apsw
import pytest

from shoal.config import Config, StorageConfig
from shoal.node.erasure import Erasure
from shoal.node.node import Dependencies, Node
from shoal.storage.disk.files import Files
from shoal.storage.recovery import Opened
from shoal.storage.tables import database
from shoal.storage.tables.database import Database
from shoal.storage.transfer import compaction
from shoal.testing.clock import FakeClock
from tests.support.disk.power_cut import PowerCutDisk, scratch_root
from tests.support.disk.power_cut_images import Image, build_image, images
from tests.support.disk.write_log import Note, Write, WriteLog
from tests.support.fakes.inline_worker import InlineWorker
from tests.support.power_cut import mutants
from tests.support.power_cut.check import (
    COMMIT_ROWS,
    LATE,
    MAIN,
    OWN,
    SEGMENT_BYTES,
    Problem,
    Reference,
    check_chains,
    read,
    reopen,
    stores_in,
)
from tests.support.power_cut.model import Model
from tests.support.power_cut.temporary_store import TemporaryStore, TemporaryStoreHistory
from tests.support.power_cut.workload import Requested, Responded, Workload

ROUNDS: Final = 60
ROUNDS_AFTER: Final = 6
IMAGES_AFTER: Final = 100
KEPT_FAILURES: Final = 5


@dataclass(frozen=True)
class Job:
    """One run of a node, and `count` disk images that simulate power cuts during that run.

    `again` is the number of further images on which the node is restarted and loses power a second time. `mutant` names
    a deliberate bug in the storage code. A job with a mutant stops at its first failing image.
    """

    seed: int
    count: int
    again: int = 0
    mutant: str | None = None


@dataclass
class Outcome:
    """The result of a job. `failures` describes the first few failures so that they can be reproduced."""

    images: int = 0
    failed: int = 0
    failures: list[str] = field(default_factory=list)
    seconds: float = 0.0
    facts: dict[str, int] = field(default_factory=dict)

    def fail(self, text: str) -> None:
        """Count a failing image."""
        self.failed += 1
        if len(self.failures) < KEPT_FAILURES:
            self.failures.append(text)


@dataclass(frozen=True)
class Recorded:
    """A run without a power cut: its write log, and the final contents of each store."""

    log: WriteLog
    references: Sequence[Reference]
    temporary_history: TemporaryStoreHistory
    facts: Mapping[str, int]


Scenario = Callable[[PowerCutDisk, Files], Coroutine[Any, Any, tuple[list[Workload], TemporaryStore]]]


def run(job: Job) -> Outcome:
    """Records one run, simulates `job.count` power cuts in it, and recovers and checks each disk image."""
    outcome = Outcome()
    with scratch() as path, mutants.applied(job.mutant) as wrap:
        recorded = record(path / "live", wrap, lambda disk, files: first_run(disk, files, job.seed), {})
        outcome.facts = dict(recorded.facts)
        started = time.perf_counter()
        cut_and_check(
            recorded, path / "image", job.count, job.seed, outcome, enough=1 if job.mutant else None
        )
        chosen = images(recorded.log, path / "image", job.again, -job.seed) if job.again else ()
        for image in chosen:
            run_again(recorded, image, path, outcome)
        outcome.seconds = time.perf_counter() - started
    return outcome


def replay(seed: int) -> str | None:
    """Deletes every database and replays the journal. Returns a description of any difference, or None."""
    # An erasure would drop the beginning of the journal.
    with scratch() as path, patch.object(Erasure, "is_pending", new=False):
        scenario: Scenario = lambda disk, files: first_run(disk, files, seed, segment_bytes=1 << 22)  # noqa: E731
        recorded = record(path / "live", lambda files: files, scenario, {})
        for file in (*path.glob("live/db/*/*"), *path.glob(f"live/{OWN}/db/**/*.db*")):
            file.unlink()
        opened = reopen(path / "live")
        try:
            for reference in recorded.references:
                found = read(opened, reference.name)
                if found.state != reference.model.states[-1] or found.rows != reference.rows:
                    return f"workload seed {seed}: store {reference.name} differs after the replay"
            recorded.temporary_history.check_end(opened)
        finally:
            close(opened)
    return None


def cut_and_check(
    recorded: Recorded, target: Path, count: int, seed: int, outcome: Outcome, *, enough: int | None = None
) -> None:
    """Check recovery from `count` simulated power cuts. Stop early once `enough` checks have failed."""
    for number, image in enumerate(images(recorded.log, target, count, seed)):
        outcome.images += 1
        try:
            check_image(image, recorded, thorough=number % 20 == 0)
        except Exception as error:  # noqa: BLE001 - any error from recovery is a finding
            outcome.fail(f"workload seed {seed}, {image.describe()}\n  => {type(error).__name__}: {error}")
            if outcome.failed == enough:
                return


def check_image(image: Image, recorded: Recorded, *, thorough: bool) -> dict[str, int]:
    """Recovers a disk image, and checks that each store matches one of its expected states.

    Returns the index of the matching state for each store. Raises Problem, or the error that recovery raised.
    """
    opened = reopen(image.path)
    try:
        if any("damaged" in note for note in opened.notes):
            raise Problem(str(opened.notes))
        steps = {}
        recorded.temporary_history.check(opened, image.marks)
        for reference in recorded.references:
            found = read(opened, reference.name)
            steps[reference.name] = reference.check(found, image.marks)
            if thorough:
                check_chains(found)
        if thorough:
            integrity_check(opened)
        return steps
    finally:
        close(opened)


def integrity_check(opened: Opened) -> None:
    """Runs SQLite's integrity check on every database. Raises Problem."""
    for each in (opened.engine.catalog, *(store.db for store in opened.engine.stores.values())):
        if each.connection.pragma("integrity_check") != "ok":
            raise Problem(f"SQLite reports that {each.path.name} is damaged")


def run_again(recorded: Recorded, image: Image, path: Path, outcome: Outcome) -> None:
    """Restart the node on the disk image that a power cut left, and test a second power cut.

    Before the second cut, the unacknowledged requests are retried and the workload continues.
    """
    text = f"second run after {image.describe()}"
    try:
        steps = check_image(image, recorded, thorough=True)
        shutil.rmtree(path / "again", ignore_errors=True)
        build_image(recorded.log, path / "again", image.cut, image.seed)
        models = {each.name: each.model.until(steps[each.name]) for each in recorded.references}
        second = record(
            path / "again",
            lambda files: files,
            lambda disk, files: second_run(disk, files, image, models),
            {name: len(model.states) - 1 for name, model in models.items()},
        )
    except Exception as error:  # noqa: BLE001 - any error from the node is a finding
        outcome.fail(f"{text}\n  => {type(error).__name__}: {error}")
        return
    failed = outcome.failed
    cut_and_check(second, path / "image-again", IMAGES_AFTER, image.seed, outcome)
    if outcome.failed > failed:
        outcome.failures.append(text)


# -- recording -----------------------------------------------------------------------------------


class _StillLoop(asyncio.SelectorEventLoop):
    """An event loop with a frozen clock. No timer fires, so the recorded writes depend only on the seed."""

    def time(self) -> float:
        return 0.0


def record(root: Path, wrap: mutants.Wrap, scenario: Scenario, bases: Mapping[str, int]) -> Recorded:
    """Runs a scenario while recording all disk writes, then reopens the data directory and reads its contents."""
    disk = PowerCutDisk(root)
    with eager_vacuum() as given_back, asyncio.Runner(loop_factory=_StillLoop) as runner:
        workloads, temporary = runner.run(scenario(disk, wrap(disk.files)))
    disk.close()
    if set(disk.unrecorded()) - {"LOCK", f"{OWN}/LOCK"}:
        raise Problem(f"writes bypassed the log: {disk.unrecorded()}")
    facts = {"log entries": len(disk.log.entries), "pages given back": sum(given_back)}
    for workload in workloads:
        for response, count in workload.responses.items():
            facts[response] = facts.get(response, 0) + count
    marks = [entry.value for entry in disk.log.entries if isinstance(entry, Note)]
    opened = reopen(root)
    try:
        facts["journal begins at"] = opened.journal.first_index
        facts["compacted"] = int(opened.engine.stores[MAIN].db.can_shrink)
        facts["journal ends at"] = opened.journal.last_index
        references = [
            Reference(each.name, read(opened, each.name), each.model, bases.get(each.name, 0), marks)
            for each in workloads
        ]
    finally:
        close(opened)
    return Recorded(disk.log, references, TemporaryStoreHistory(temporary, marks), facts)


def log_shape(seed: int) -> list[tuple[object, ...]]:
    """Returns the disk operations of a node's first run, without the bytes written.

    The bytes differ between runs, because SQLite's WAL has a random salt.
    """
    with scratch() as path:
        log = record(
            path / "live", lambda files: files, lambda disk, files: first_run(disk, files, seed), {}
        ).log
    return [
        ("Write", entry.node, entry.offset, len(entry.data), entry.size)
        if isinstance(entry, Write)
        else tuple(entry)
        for entry in log.entries
        if not isinstance(entry, Note)
    ]


async def first_run(
    disk: PowerCutDisk, files: Files, seed: int, *, segment_bytes: int = SEGMENT_BYTES
) -> tuple[list[Workload], TemporaryStore]:
    """Runs a new node, and restarts it cleanly halfway through. That start compacts the main store's file.

    A second store is created after the journal has been truncated.
    """
    main = Workload(MAIN, seed, disk.mark, Model())
    late = Workload(LATE, seed, disk.mark, Model())
    clock, temporary = FakeClock(), TemporaryStore(disk.mark)
    dependencies = dependencies_of(disk, files, clock, seed)
    async with await Node.open(config(disk.root, segment_bytes), dependencies=dependencies) as node:
        await work(node, [main], clock, ROUNDS // 2, temporary)
    turn_off_auto_vacuum(disk)
    async with await Node.open(config(disk.root, segment_bytes), dependencies=dependencies) as node:
        with slow_reader(disk):
            await work(node, [main], clock, ROUNDS // 4, temporary)
        await node.create_store(LATE)
        await work(node, [main, late], clock, ROUNDS // 4, temporary)
        delete_snapshot = await main.save_large_snapshot(node.store(MAIN))
        await work(node, [main, late], clock, ROUNDS // 8, temporary)
        await delete_snapshot()
        await work(node, [main, late], clock, ROUNDS // 8, temporary)
        await main.poll(node.store(MAIN))
    return [main, late], temporary


@contextmanager
def eager_vacuum() -> Iterator[list[int]]:
    """Makes databases shrink at every opportunity, however few of their pages are free.

    Yields a list that collects the number of pages freed by each call of `release_free_pages`.
    """
    given_back: list[int] = []
    release_free_pages = Database.release_free_pages

    def counted(self: Database, most: int) -> None:
        before = self.connection.pragma("page_count")
        release_free_pages(self, most)
        given_back.append(before - self.connection.pragma("page_count"))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Database, "release_free_pages", counted)
        for module, name, value in (
            (database, "LEAST_PAGES", 0),
            (database, "KEPT_SHARE", 1 << 60),
            (compaction, "LEAST_BYTES", 0),
            (compaction, "FREE_SHARE", 1 << 60),
        ):
            patch.setattr(module, name, value)
        yield given_back


def turn_off_auto_vacuum(disk: PowerCutDisk) -> None:
    """Gives the main store's file the format of shoal's first release."""
    (path,) = disk.root.glob(f"{OWN}/db/{MAIN}-*.db")
    with closing(apsw.Connection(str(path), vfs=disk.vfs_name)) as connection:
        connection.execute("PRAGMA auto_vacuum=NONE; VACUUM")
        assert connection.pragma("auto_vacuum") == 0


@contextmanager
def slow_reader(disk: PowerCutDisk) -> Iterator[None]:
    """Holds a read transaction open, so that the WAL cannot be fully checkpointed."""
    (path,) = disk.root.glob(f"{OWN}/db/{MAIN}-*.db")
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY, vfs=disk.vfs_name)
    connection.execute("BEGIN")
    connection.execute("SELECT count(*) FROM event").fetchall()
    try:
        yield
    finally:
        connection.close()


async def second_run(
    disk: PowerCutDisk, files: Files, image: Image, models: Mapping[str, Model]
) -> tuple[list[Workload], TemporaryStore]:
    """Runs a node after a power cut: checks the data, retries unacknowledged requests, and continues the workload."""
    clock, temporary = FakeClock(), TemporaryStore(disk.mark)
    workloads = [Workload(name, image.seed, disk.mark, model) for name, model in models.items()]
    async with await Node.open(
        config(disk.root), dependencies=dependencies_of(disk, files, clock, image.seed)
    ) as node:
        await temporary.resume(node)
        for workload in workloads:
            if workload.name not in node.stores:
                await node.create_store(workload.name)
            store = node.store(workload.name)
            await workload.poll(store)
            await workload.retry(store, unacknowledged(image.marks, workload.name))
        await work(node, workloads, clock, ROUNDS_AFTER, temporary)
        for workload in workloads:
            await workload.poll(node.store(workload.name))
    return workloads, temporary


async def work(
    node: Node, workloads: Sequence[Workload], clock: FakeClock, rounds: int, temporary: TemporaryStore
) -> None:
    """Runs `rounds` rounds of each workload on its own store. If the node fails, raises the node's error."""
    for _ in range(rounds):
        await temporary.step(node)
        for workload in workloads:
            clock.advance(7)
            await workload.run(node.store(workload.name), 1)
    if node.failed.done():
        await node.failed


def unacknowledged(marks: Sequence[object], name: str) -> list[Sequence[Any]]:
    """The appends to a store that were in flight when the power failed."""
    responded = {mark.number for mark in marks if isinstance(mark, Responded) and mark.store == name}
    requested = [mark for mark in marks if isinstance(mark, Requested) and mark.store == name]
    return [mark.writes for mark in requested if mark.number not in responded and mark.writes]


def dependencies_of(disk: PowerCutDisk, files: Files, clock: FakeClock, seed: int) -> Dependencies:
    """Return deterministic node dependencies: one thread, a fake clock and seeded randomness. Writes are recorded."""
    loop = asyncio.get_running_loop()
    return Dependencies(
        clock=clock,
        files=files,
        workers=lambda _name, _threads: InlineWorker(loop),
        entropy=random.Random(seed).randbytes,
        vfs=disk.vfs_name,
    )


def config(data_dir: Path, segment_bytes: int = SEGMENT_BYTES) -> Config:
    """A configuration with small limits, so that even a short run has many SQLite commits and journal segments."""
    return Config(
        data_dir=data_dir,
        stores=stores_in(data_dir),
        reader_pool_size=1,
        storage=StorageConfig(
            segment_bytes=segment_bytes,
            reserve_bytes=8 * 1024,
            commit_rows=COMMIT_ROWS,
            wal_limit_bytes=64 * 1024,
            cache_bytes=256 * 1024,
        ),
    )


def close(opened: Opened) -> None:
    """Closes the engine and the journal of a recovered directory."""
    opened.engine.close()
    opened.journal.close()


@contextmanager
def scratch() -> Iterator[Path]:
    """A temporary directory, on an in-memory file system if the machine has one."""
    path = Path(tempfile.mkdtemp(prefix="shoal-", dir=scratch_root()))
    try:
        yield path
    finally:
        shutil.rmtree(path)
