"""Tests that startup removes database files of unknown stores, even outside the data directory."""

from __future__ import annotations

import shutil
from pathlib import Path

from msgspec import structs

from shoal.config import Config
from tests.support.fixtures.nodes import opened, small


async def start_and_stop(config: Config) -> None:
    async with opened(config):
        pass


async def stopped_node(directory: Path) -> tuple[Config, Path]:
    """Returns the configuration of a stopped node whose store has its own directory, and the store's file."""
    config, own = small(directory / "data"), directory / "own"
    config = structs.replace(config, stores=tuple(structs.replace(s, data_dir=own) for s in config.stores))
    await start_and_stop(config)
    (file,) = own.rglob("main-*.db")
    return config, file


async def test_orphaned_files_are_removed_and_files_of_another_node_stay(tmp_path: Path) -> None:
    config, file = await stopped_node(tmp_path / "a")
    _, foreign = await stopped_node(tmp_path / "b")
    shutil.copy(file, file.with_name("main-98.db"))
    shutil.copy(foreign, file.with_name("main-99.db"))
    await start_and_stop(config)
    assert {path.name for path in file.parent.glob("*.db")} == {file.name, "main-99.db"}
