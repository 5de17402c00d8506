"""Tests which folders of an archive count as a store's own after a restore or a salvage."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shoal.node.backups.replacement import Replacement
from shoal.salvage.backups.left_out import former_node
from shoal.salvage.run import salvage
from shoal.storage.dependencies import Dependencies
from tests.support.archives import archive_some, disk, folders_with, with_archives
from tests.support.erasure import erased_everywhere
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import opened, small


class Boards:
    """Data directories by name, whose nodes all use one archive."""

    def __init__(self, root: Path) -> None:
        self.root, self.usb = root, disk(root / "usb")
        self.backups = {}

    async def archive(self, name: str) -> str:
        """Archive some events, make a backup, and return the name of the store's folder."""
        async with opened(with_archives(self.root / name, usb=self.usb)) as node:
            await archive_some(node.store("main"))
            self.backups[name] = await back_up(node, self.root / f"{name}.shoal")
            return f"main-{node.store('main').history}"

    async def erase(self, name: str) -> list[str]:
        """Erase the stream, and return the folders that still have it."""
        async with opened(with_archives(self.root / name, usb=self.usb)) as node:
            await node.store("main").streams.delete("s", hard=True)
            await erased_everywhere(node)
        return folders_with(self.usb)

    async def copy(self, source: str, name: str) -> None:
        await restored([self.backups[source]], self.root / name)

    async def replace(self, source: str, name: str, *, onto: str) -> None:
        def run() -> None:
            former, to = small(self.root / onto), self.root / name
            former.data_dir.mkdir(exist_ok=True)
            made = Replacement([self.backups[source].path], former, None, to, lambda _: None)
            made.complete(former_node(former), None, to)

        await asyncio.to_thread(run)


@pytest.fixture
def boards(tmp_path: Path) -> Boards:
    return Boards(tmp_path)


async def test_a_replacement_erases_the_folders_of_its_originals_but_not_of_the_node_that_it_replaces(
    boards,
) -> None:
    await boards.archive("first")
    await boards.replace("first", "second", onto="new card")
    await boards.archive("second")
    unrelated = await boards.archive("unrelated")
    await boards.replace("second", "third", onto="unrelated")
    await boards.archive("third")
    assert len(folders_with(boards.usb)) == 4
    assert await boards.erase("third") == [unrelated]


async def test_restoring_the_same_backup_again_keeps_the_folder_of_the_time_in_between(boards) -> None:
    await boards.archive("first")
    await boards.replace("first", "second", onto="first")
    await boards.archive("second")
    await boards.replace("first", "third", onto="second")
    assert await boards.erase("third") == []


async def test_a_copy_and_its_successors_leave_the_folders_of_the_original(boards) -> None:
    first = await boards.archive("first")
    await boards.replace("first", "original", onto="first")
    originals = sorted([first, await boards.archive("original")])
    await boards.copy("original", "copy")
    await boards.archive("copy")
    await boards.replace("copy", "successor", onto="copy")
    await boards.archive("successor")
    assert await boards.erase("successor") == originals
    assert await boards.erase("copy") == originals


async def test_the_original_leaves_the_folder_of_a_copy(boards) -> None:
    await boards.archive("original")
    await boards.copy("original", "copy")
    copy = await boards.archive("copy")
    assert await boards.erase("original") == [copy]


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["journal/*", "db/g1/catalog.db*"])
async def test_a_salvaged_store_erases_the_folders_of_the_damaged_one(boards, lost: str) -> None:
    await boards.archive("first")
    await boards.replace("first", "damaged", onto="first")
    await boards.archive("damaged")

    def damage_and_salvage() -> None:
        for path in (boards.root / "damaged").glob(lost):
            path.unlink()
        configs = small(boards.root / "damaged"), small(boards.root / "salvaged")
        salvage(*configs, [boards.backups["damaged"]], Dependencies(), lambda *_: None)

    await asyncio.to_thread(damage_and_salvage)
    assert await boards.erase("salvaged") == []
