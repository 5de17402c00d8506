"""A restore writes only into empty directories, and no node starts on an incomplete restore."""

from __future__ import annotations

import asyncio
import errno
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shoal.config import Config, StoreConfig
from shoal.errors import ConfigError, DiskFull, StorageError
from shoal.node.backups.restore import restore
from shoal.node.node import Dependencies, Node
from shoal.storage.disk.generation import CURRENT, FIRST_GENERATION, RESTORING
from shoal.storage.transfer.backup_file import BackupFile
from shoal.storage.verify import verify
from tests.support.disk.power_cut import PowerCutDisk, scratch_root
from tests.support.disk.power_cut_images import build_image, images
from tests.support.fixtures.backups import back_up, fill, restored
from tests.support.fixtures.nodes import FailingFiles, everything, opened, small

LAST_CUTS = 15
"""How many of a restore's last steps always get a simulated power cut. These steps complete the restore."""


class Saved(NamedTuple):
    """A chain of backups, and the content that a node restored from them must have."""

    files: list[BackupFile]
    content: dict[str, Any]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Saved:
    path = tmp_path_factory.mktemp("saved")

    async def save() -> Saved:
        async with opened(small(path / "data")) as node:
            await fill(node)
            whole = await back_up(node, path / "whole")
            await node.store("main").streams.delete("a", force=True)
            return Saved([whole, await back_up(node, path / "increment", whole)], await everything(node))

    return asyncio.run(save())


@pytest.fixture
def scratch() -> Iterator[Path]:
    """A temporary directory, in memory if the machine supports that."""
    made = Path(tempfile.mkdtemp(prefix="shoal-restore-", dir=scratch_root()))
    yield made
    shutil.rmtree(made)


def fill_directory(saved: Saved, config: Config, dependencies: Dependencies | None = None) -> None:
    restore(saved.files, config, dependencies or Dependencies(), lambda _: None)


def state_of(config: Config) -> str:
    """The first line of the `CURRENT` file, which shows whether the restore is complete, or "" if it is missing."""
    current = config.data_dir / "db" / CURRENT
    return current.read_text().partition("\n")[0] if current.exists() else ""


def content_of(config: Config) -> dict[str, Any]:
    """Opens the restored node, and returns all of its data."""

    async def read() -> dict[str, Any]:
        async with opened(config) as node:
            return await everything(node)

    return asyncio.run(read())


async def test_a_restored_node_has_a_new_identity_and_a_new_history(saved: Saved, tmp_path: Path) -> None:
    config = await restored(saved.files, tmp_path / "a")
    named = Config(data_dir=tmp_path / "b", node_id="board-9", cluster_id="reef", storage=config.storage)
    await restored(saved.files, tmp_path / "b", named)
    found = []
    for each in (config, named):
        async with opened(each) as node:
            info = node.info()
            assert [m.node_id for m in node.driver.core.configuration.members] == [info["node_id"]]
            found.append((info["incarnation"], node.store("main").history))
    assert (info["node_id"], info["cluster_id"]) == ("board-9", "reef")
    assert len({incarnation for incarnation, _ in found}) == len({history for _, history in found}) == 2


def test_stores_are_restored_into_their_configured_directories(saved: Saved, tmp_path: Path) -> None:
    own = tmp_path / "own"
    config = small(tmp_path / "data", "main", StoreConfig("second", own))
    fill_directory(saved, config)
    assert [path.suffix for path in (own / "db").iterdir()] == [".db"]
    assert content_of(config) == saved.content


def test_a_directory_that_is_not_empty_is_left_unchanged(saved: Saved, tmp_path: Path) -> None:
    data_dir, own = tmp_path / "data", tmp_path / "own"
    config = small(data_dir, "main", StoreConfig("second", own))
    for path in (data_dir / "notes.txt", own / "db" / "second-2.db"):
        path.parent.mkdir(parents=True)
        path.write_text("mine")
        with pytest.raises(ConfigError, match=f"{path.parent} is not empty"):
            fill_directory(saved, config)
        assert list(path.parent.iterdir()) == [path]
        assert path.read_text() == "mine"
        path.unlink()
    fill_directory(saved, config)
    with pytest.raises(ConfigError, match="is not empty"):
        fill_directory(saved, config)
    assert content_of(config) == saved.content


def test_a_resumed_restore_refuses_a_directory_with_foreign_files(saved: Saved, tmp_path: Path) -> None:
    dependencies = Dependencies(files=FailingFiles(60, errno.EIO))  # type: ignore[arg-type] # has the same interface
    with pytest.raises(OSError, match="Input/output"):
        fill_directory(saved, small(tmp_path / "data"), dependencies)
    file = tmp_path / "own" / "db" / "second-2.db"
    file.parent.mkdir(parents=True)
    file.write_text("mine")
    with pytest.raises(ConfigError, match=f"{file.parent} is not empty"):
        fill_directory(saved, small(tmp_path / "data", "main", StoreConfig("second", tmp_path / "own")))
    assert file.read_text() == "mine"


@pytest.mark.slow
@pytest.mark.parametrize("step", [4, pytest.param(1, marks=pytest.mark.soak)])
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_after_any_failed_file_operation_the_same_command_completes_the_restore(
    saved: Saved, scratch: Path, code: int, step: int
) -> None:
    """Running an interrupted restore again completes it. Until then, no node can start in that directory."""
    failures = 0
    while True:
        config = small(scratch / str(failures))
        files: Any = FailingFiles(failures + 1, code)
        try:
            fill_directory(saved, config, Dependencies(files=files))
        except DiskFull as error:
            assert code == errno.ENOSPC
            assert "free some space, then start the same command again" in str(error)
        except OSError as error:
            assert error.errno == code
        if len(files.calls) <= failures:
            break
        state = state_of(config)
        if state == RESTORING:
            with pytest.raises(StorageError, match="run the same `shoal restore` once more"):
                asyncio.run(Node.open(config))
            with pytest.raises(StorageError, match="run the same `shoal restore` once more"):
                verify(config.data_dir)
        if failures % (5 * step) == 0 or state == FIRST_GENERATION:
            # Repeat the restore if it did not complete. If only the final sync failed, it did complete.
            if state != FIRST_GENERATION:
                fill_directory(saved, config)
            assert content_of(config) == saved.content
        failures += step
    assert failures > 50


def test_a_disk_that_is_too_small_is_reported_before_it_fills_up(saved: Saved, tmp_path: Path) -> None:
    files: Any = FailingFiles()
    files.free = 100_000
    with pytest.raises(
        DiskFull, match=r"100,000 bytes are free: free some space, then start the same command"
    ):
        fill_directory(saved, small(tmp_path / "data"), Dependencies(files=files))


@pytest.mark.slow
@pytest.mark.parametrize("count", [15, pytest.param(500, marks=pytest.mark.soak)])
def test_a_restore_survives_a_power_cut_at_any_point(saved: Saved, scratch: Path, count: int) -> None:
    """After the power cut, either the restore is complete or running the same command again completes it."""
    disk = PowerCutDisk(scratch / "live")
    config = small(disk.root / "data")
    disk.files.mkdir(config.data_dir)
    disk.files.sync_dir(disk.root)
    fill_directory(saved, config, Dependencies(files=disk.files, vfs=disk.vfs_name))
    disk.mark("answered")
    disk.close()
    seen: Counter[str] = Counter()
    target = scratch / "image"
    last = (build_image(disk.log, target, cut, seed=cut) for cut in disk.log.cuts()[-LAST_CUTS:])
    for image in chain(images(disk.log, target, count, seed=1), last):
        found = small(image.path / "data")
        state = state_of(found)
        seen[state] += 1
        try:
            if state != FIRST_GENERATION:
                assert "answered" not in image.marks
                fill_directory(saved, found)
            assert content_of(found) == saved.content
        except Exception as error:
            raise AssertionError(image.describe()) from error
    assert seen.keys() == {"", RESTORING, FIRST_GENERATION}, seen
