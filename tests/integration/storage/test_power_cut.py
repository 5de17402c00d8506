"""Tests that a power cut at any point loses no acknowledged write, duplicates none, and leaves none partial.

A node's run is recorded, and a power cut is simulated at every write, sync and rename (docs/design/testing.md). Each
cut gives a disk image. The real code recovers each image with SQLite's own VFS, and the result is compared with the
uninterrupted run. SHOAL_POWER_CUT_IMAGES sets the number of images. The default is a small sample.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import get_args

import pytest

from shoal.model.machine.commands import SubscriptionCommand
from shoal.raft.log import Kind
from shoal.storage.disk.files import Files, RealFiles
from shoal.storage.journal.journal import Journal, open_journal
from shoal.storage.journal.segment import HEADER_BYTES, Identity, record_bytes
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import build_image
from tests.support.power_cut.check import SEGMENT_BYTES
from tests.support.power_cut.jobs import IMAGES_AFTER, Job, Outcome, log_shape, replay, run
from tests.support.power_cut.mutants import MUTANTS
from tests.support.simulation.seeds import FIRST_SEED, in_soak

IMAGES = int(os.environ.get("SHOAL_POWER_CUT_IMAGES", "80"))
SEEDS = range(FIRST_SEED + 1, FIRST_SEED + (9 if IMAGES >= 400 else 3))
SECOND_CUT_SHARE = 0.25
"""The share of test cases in which the power is cut a second time, during recovery or soon after."""


@pytest.fixture(scope="module")
def pool() -> Iterator[ProcessPoolExecutor]:
    """A process pool for the runs, because each run is single-threaded and blocks its event loop.

    PYTHONHASHSEED is fixed to make runs reproducible, because the store assigns streams to partitions with `hash`.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "0")
        with ProcessPoolExecutor(mp_context=multiprocessing.get_context("spawn")) as executor:
            yield executor


def jobs() -> list[Job]:
    """Returns one job for each seed. The jobs divide the `IMAGES` power cuts equally, rounded up."""
    share = -(-IMAGES // len(SEEDS))
    again = round(share * SECOND_CUT_SHARE / IMAGES_AFTER)
    return [Job(seed, max(1, share - again * IMAGES_AFTER), again) for seed in SEEDS]


@pytest.mark.timeout(120 + IMAGES // 10)
def test_no_power_cut_loses_doubles_or_splits_what_was_acknowledged(
    pool: ProcessPoolExecutor, capsys: pytest.CaptureFixture[str]
) -> None:
    started = time.perf_counter()
    outcomes = list(pool.map(run, jobs()))
    seconds = time.perf_counter() - started
    images = sum(outcome.images for outcome in outcomes)
    failed = sum(outcome.failed for outcome in outcomes)
    with capsys.disabled():
        rate = f"{images} images of power cuts in {seconds:.0f} s, {images / seconds:.0f}/s, {failed} bad"
        print(f"\n{rate}")  # noqa: T201 - progress for the person who runs the test
    assert not failed, "\n\n".join(text for outcome in outcomes for text in outcome.failures)
    assert images >= IMAGES
    assert_coverage(outcomes)


def assert_coverage(outcomes: list[Outcome]) -> None:
    """Checks that the recorded runs contain every kind of operation that the power cuts are meant to interrupt."""
    facts: Counter[str] = Counter()
    for outcome in outcomes:
        facts.update(outcome.facts)
        assert outcome.facts["journal begins at"] > 1, "no segment was ever dropped"
        assert outcome.facts["compacted"], "no file was ever compacted"
        assert outcome.facts["pages given back"], "no page was ever released"
    for decision in (
        *("accepted", "duplicate", "wrong-expected-version", "condition-failed", "event-id-reused"),
        "beginning removed",
        *(command.__name__ for command in get_args(SubscriptionCommand)),
    ):
        assert facts[decision] > len(SEEDS), f"{decision}: {facts}"


@pytest.mark.slow_sampled
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_broken_rule_is_found(pool: ProcessPoolExecutor, mutant: str) -> None:
    """Checks the power-cut test itself: it must detect each deliberate bug (mutant) in the code that writes to disk."""
    outcome = pool.submit(run, Job(seed=1, count=800, mutant=mutant)).result()
    assert outcome.failed, f"{outcome.images} images, and none detected the mutant: {mutant}"


def test_a_replay_of_the_whole_journal_repeats_the_original_decisions(pool: ProcessPoolExecutor) -> None:
    """If only the journal survives, exactly the original events, streams and snapshots are rebuilt."""
    problems = [
        problem
        for problem in pool.map(replay, range(FIRST_SEED + 100, FIRST_SEED + 100 + in_soak(16, otherwise=2)))
        if problem is not None
    ]
    assert not problems, "\n".join(problems)


@pytest.mark.slow
def test_the_same_seed_writes_the_same_log(pool: ProcessPoolExecutor) -> None:
    """Runs must be deterministic, so that the disk image of a failed test can be reproduced from its seed."""
    first, second = pool.map(log_shape, (1, 1))
    assert len(first) > 1000
    assert first == second


@pytest.mark.slow
def test_bytes_left_by_a_torn_batch_do_no_harm_later(tmp_path: Path) -> None:
    """Bytes left by a write that a power cut interrupted do not corrupt later writes to that segment.

    The interrupted write may have lost its first sector and kept later ones.
    """
    disk = PowerCutDisk(tmp_path / "live")
    journal = open_at(disk.files, disk.root)
    journal.append_records([(Kind.NORMAL, 1, 1, b"a" * 400)])
    space = SEGMENT_BYTES - HEADER_BYTES - record_bytes(400) - record_bytes(0)
    journal.append_records([(Kind.NORMAL, 2, 1, b"b" * space)])
    journal.close()
    disk.close()
    before_sync = len(disk.log.entries) - 1
    for seed in range(60):
        image = build_image(disk.log, tmp_path / "image", before_sync, seed)
        journal = open_at(RealFiles(), image.path)
        while journal.segment_count == 1:
            journal.append_records([(Kind.NORMAL, journal.last_index + 1, 2, b"c" * 1100)])
        last = journal.last_index
        journal.close()
        journal = open_at(RealFiles(), image.path)
        assert [record.index for record in journal.read(0)] == list(range(1, last + 1)), image.describe()
        journal.close()


def open_at(files: Files, directory: Path) -> Journal:
    return open_journal(
        files,
        directory / "journal",
        lambda: Identity("cluster", "node", bytes(16)),
        segment_bytes=SEGMENT_BYTES,
        floor_bytes=0,
        may_create=True,
    )
