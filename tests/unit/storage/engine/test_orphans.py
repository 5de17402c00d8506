"""A start removes files of stores that the catalogue does not know, also from the own directory of a store."""

from __future__ import annotations

import shutil
from pathlib import Path

from msgspec import structs

from shoal.config import Config
from tests.support.fixtures.nodes import opened, small


async def start_and_stop(config: Config) -> None:
    async with opened(config):
        pass


async def board(directory: Path) -> tuple[Config, Path]:
    """A stopped board whose store has a directory of its own, and the file of that store."""
    config, own = small(directory / "data"), directory / "own"
    config = structs.replace(config, stores=tuple(structs.replace(s, data_dir=own) for s in config.stores))
    await start_and_stop(config)
    (file,) = own.rglob("main-*.db")
    return config, file


async def test_its_own_strays_are_removed_and_files_of_another_board_stay(tmp_path: Path) -> None:
    config, file = await board(tmp_path / "a")
    _, foreign = await board(tmp_path / "b")
    shutil.copy(file, file.with_name("main-98.db"))
    shutil.copy(foreign, file.with_name("main-99.db"))
    await start_and_stop(config)
    assert {path.name for path in file.parent.glob("*.db")} == {file.name, "main-99.db"}
