"""A power cut while a Raft snapshot is installed leaves the old state or the new state, never a mixture.

The power may fail at any write, sync, rename or unlink.
"""

from __future__ import annotations

import os
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shoal.raft.log import HardState
from shoal.storage.journal.journal import Journal
from shoal.storage.transfer import importer, install
from shoal.storage.transfer.incoming_generation import IncomingGeneration
from tests.support.disk.power_cut import PowerCutDisk, scratch_root
from tests.support.disk.power_cut_images import Image, build_image, images
from tests.support.disk.write_log import Note, WriteLog
from tests.support.power_cut.install import FED, Installed, check_image, open_target, record, verified
from tests.support.simulation.seeds import FIRST_SEED, quick_first

IMAGES = int(os.environ.get("SHOAL_POWER_CUT_INSTALL_IMAGES", "45"))
ENOUGH = 300
"""How many power cuts to simulate, at most, when a test must find a deliberately injected bug."""
SCENARIOS = {
    "another log": (False, False),
    "a log that goes on": (True, False),
    "the second time": (False, True),
}


@pytest.fixture
def path(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A temporary directory, in memory if the machine supports that."""
    made = Path(tempfile.mkdtemp(prefix="shoal-install-", dir=scratch_root()))
    yield made
    shutil.rmtree(made)


def last_part(log: WriteLog) -> list[int]:
    """Return the power cut points in `log` that come after the whole Raft snapshot has been received."""
    fed = next(n for n, entry in enumerate(log.entries) if isinstance(entry, Note) and entry.value == FED)
    return [cut for cut in log.cuts() if cut >= fed]


def every_image(installed: Installed, target: Path, count: int) -> Iterator[Image]:
    """Yields disk images after simulated power cuts, each with its own random seed.

    A third of the cuts fall anywhere in the run. The others fall after the whole snapshot has been received.
    """
    yield from images(installed.log, target, count // 3, seed=FIRST_SEED + 1)
    cuts, late = last_part(installed.log), count * 2 // 3
    for number in range(late):
        yield build_image(installed.log, target, cuts[number * len(cuts) // late], seed=FIRST_SEED + number)


def cut_everywhere(installed: Installed, target: Path, count: int) -> Counter[str]:
    """Checks the disk after `count` simulated power cuts. Returns how often the old and the new state were found."""
    seen: Counter[str] = Counter()
    for number, image in enumerate(every_image(installed, target, count)):
        try:
            seen[check_image(installed, image)] += 1
            if number % 10 == 0:
                verified(image)
        except Exception as error:
            raise AssertionError(image.describe()) from error
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("scenario", quick_first(SCENARIOS))
def test_an_interrupted_install_leaves_the_old_state_or_the_new(path: Path, scenario: str) -> None:
    follows, again = SCENARIOS[scenario]
    installed = record(path, follows=follows, again=again)
    assert installed.kept == follows
    seen = cut_everywhere(installed, path / "image", IMAGES)
    assert min(seen["old"], seen["new"]) >= IMAGES // 15, seen


@pytest.mark.slow
def test_a_start_that_finishes_an_install_may_be_interrupted_too(path: Path) -> None:
    installed = record(path, follows=False)
    rng = random.Random(FIRST_SEED + 1)
    begun = 0
    for number, cut in enumerate(last_part(installed.log)[:: max(1, 150 // IMAGES)]):
        image = build_image(installed.log, path / "image", cut, seed=FIRST_SEED + number)
        if not (image.path / "data" / "db" / install.INSTALL).exists():
            continue
        begun += 1
        disk = PowerCutDisk(image.path)
        open_target(image.path, disk).close()
        disk.close()
        for again in images(disk.log, path / "again", 8, seed=rng.randrange(1 << 20)):
            second = Image(again.path, again.cut, again.seed, image.marks, again.decisions, again.last)
            try:
                assert check_image(installed, second) == "new"
            except Exception as error:
                raise AssertionError(f"{image.describe()}, then {again.describe()}") from error
    assert begun > 5


def _names_not_synced(self: IncomingGeneration) -> None:
    for database in self.databases():
        database.make_durable()
    self.close()


def _journal_first(files: Any, places: Any, journal: Journal, done: install.Install) -> None:
    journal.reset_to(done.index, done.term, done.configuration, done.configuration_index)
    install.write_intent(files, places, done)
    install.complete(files, places, journal, done)


def _no_vote(self: Journal, *arguments: Any) -> None:
    self.hard_state = HardState()
    _replace(self, *arguments)


_replace = Journal._replace


@pytest.mark.parametrize("mutant", ["names not synced", "the journal before the word", "the vote forgotten"])
@pytest.mark.slow_sampled
def test_a_broken_rule_is_found(path: Path, monkeypatch: pytest.MonkeyPatch, mutant: str) -> None:
    """Injects a bug into the installation of a Raft snapshot, to prove that the power cut test detects it."""
    with monkeypatch.context() as patch:
        match mutant:
            case "names not synced":
                patch.setattr(IncomingGeneration, "make_durable", _names_not_synced)
            case "the journal before the word":
                patch.setattr(importer, "write_intent", lambda *_: None)
                patch.setattr(importer, "complete", _journal_first)
            case "the vote forgotten":
                patch.setattr(Journal, "_replace", _no_vote)
        installed = record(path, follows=False)._replace(voted=HardState(5, "somebody"))
    with pytest.raises(AssertionError, match="cut after"):
        cut_everywhere(installed, path / "image", ENOUGH)
