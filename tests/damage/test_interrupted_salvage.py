"""Wherever a salvage is interrupted, no node starts on its target, and the same command completes it."""

from __future__ import annotations

import asyncio
import errno
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from shoal.config import Config, StorageConfig
from shoal.errors import DiskFull, StorageError
from shoal.node.node import Node
from shoal.salvage import run as library
from shoal.storage import node_setup
from shoal.storage.dependencies import Dependencies
from shoal.storage.verify import verify
from shoal.system import ownership
from tests.damage.worn_store import EVENTS, make_store, zero_a_page
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import build_image, images
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import FailingFiles
from tests.support.processes.shoald import clean_environ, shoald_command

SMALL = StorageConfig(segment_bytes=2**16, reserve_bytes=2**16)


@pytest.fixture(scope="module")
def damaged(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("damaged")
    make_store(directory / "data", directory / "monday.shoal")
    zero_a_page(directory / "data")
    return directory / "data"


def salvage(damaged: Path, new: Path, **dependencies: Any) -> None:
    target = Config(new, storage=SMALL)
    library.salvage(Config(damaged), target, [], Dependencies(**dependencies), lambda *_: None)


def starts(new: Path) -> bool:
    """Whether a node starts on `new`. If it does, it must have every event or its placeholder."""

    async def count() -> int:
        node = await Node.open(Config(new, storage=SMALL))
        try:
            return await node.store("main").streams.get_version("freezer") + 1
        finally:
            await node.close()

    try:
        assert asyncio.run(count()) == EVENTS
    except StorageError as error:
        assert "`shoal salvage` if that was interrupted" in str(error)
        return False
    assert verify(new).ok
    return True


def finish(damaged: Path, new: Path) -> str:
    """Check what an interruption has left, complete the salvage, and return the state that was found."""
    if new.exists() and starts(new):
        return "complete"
    state = "refused" if new.exists() else "absent"
    salvage(damaged, new)
    assert starts(new)
    assert [path.name for path in new.parent.iterdir()] == [new.name]
    return state


@pytest.mark.sampled
@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    ("module", "slow_step"),
    [(node_setup, "read_setup"), (library, "open_backups"), (library, "DamagedDirectory")],
)
def test_ctrl_c_before_the_copying_leaves_a_target_that_no_node_starts_on(
    damaged: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: Any, slow_step: str, exists: bool
) -> None:
    def ctrl_c(*_: object) -> None:
        raise KeyboardInterrupt

    new = tmp_path / "new"
    if exists:
        new.mkdir()
    monkeypatch.setattr(module, slow_step, ctrl_c)
    result = run("salvage", "--data-dir", str(damaged), "--to", str(new))
    assert (result.exit_code, "run the same command again" in result.stderr) == (130, True)
    assert not starts(new)


@pytest.mark.slow
def test_a_full_disk_at_any_file_operation(damaged: Path, tmp_path: Path) -> None:
    counted, seen = FailingFiles(), Counter[str]()
    salvage(damaged, tmp_path / "counted", files=counted)
    calls = len(counted.calls)
    for at in sorted({*range(1, 14), *range(14, calls, 7), calls - 1, calls}):
        new = tmp_path / str(at) / "new"
        with pytest.raises(DiskFull, match="start the command again"):
            salvage(damaged, new, files=FailingFiles(at, errno.ENOSPC))
        seen[finish(damaged, new)] += 1
    assert seen.keys() == {"absent", "refused", "complete"}


@pytest.mark.slow
def test_a_power_cut_at_any_point(damaged: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        ownership, "is_root", lambda: False
    )  # root creates files that the disk does not record
    disk, seen = PowerCutDisk(tmp_path / "live"), Counter[str]()
    disk.files.mkdir(disk.root / "new")
    disk.files.sync_dir(disk.root)
    library.mark_incomplete(Config(damaged), Config(disk.root / "new"), disk.files)
    disk.mark("marked")
    salvage(damaged, disk.root / "new", files=disk.files, vfs=disk.vfs_name)
    disk.mark("done")
    disk.close()
    target = tmp_path / "image"
    cuts = [*disk.log.cuts()[-8:], *[disk.log.cuts()[-2]] * 20]  # The last rename is not synced yet.
    last = (build_image(disk.log, target, cut, seed) for seed, cut in enumerate(cuts))
    for series in (images(disk.log, target, 12, seed=1), last):
        for image in (each for each in series if "marked" in each.marks):
            state = finish(damaged, image.path / "new")
            assert state == "complete" or "done" not in image.marks, image.describe()
            seen[state] += 1
    assert seen.keys() == {"refused", "complete"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "moment"), [(signal.SIGINT, "."), (signal.SIGKILL, "."), (signal.SIGKILL, "db/g1/main-*.db")]
)
def test_shoald_refuses_the_target_of_a_killed_command(
    damaged: Path, tmp_path: Path, number: int, moment: str
) -> None:
    new = tmp_path / "new"
    arguments = ("salvage", "--data-dir", str(damaged), "--to", str(new))
    with subprocess.Popen(
        [sys.executable, "-m", "shoal_host.cli", *arguments], env=clean_environ()
    ) as process:
        while not (new.exists() if moment == "." else any(new.glob(moment))):
            assert process.poll() is None
        process.send_signal(number)
    node = subprocess.run(
        shoald_command(new, "127.0.0.1:0"), env=clean_environ(), capture_output=True, timeout=30, check=False
    )
    assert (node.returncode != 0, b"shoal salvage" in node.stderr) == (True, True), node
    assert run(*arguments).exit_code == 7
    assert starts(new)
