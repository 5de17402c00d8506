"""Tests that a hard delete takes the stream out of the node's archives, and nothing else."""

from __future__ import annotations

import asyncio
import errno
import threading
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from shoal.config import StoreConfig
from shoal.errors import StreamTombstoned, Unavailable, WrongExpectedVersion
from shoal.model.machine.commands import DeleteStream
from shoal.node import erasure
from shoal.node.node import Dependencies, Node
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.marked import MARKER
from shoal.storage.transfer.archive_files import stream_folder
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from shoal_host.group import main
from shoal_host.terminal import risks
from tests.support.archives import archive_some, archived, disk, folders_with, with_archives
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import images
from tests.support.erasure import erased, erased_everywhere
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import events, opened
from tests.support.waiting import equal_to, eventually


async def warnings(node: Node) -> list[str]:
    found = await node.findings(names=False)
    return [str(each) for each in found if (each.kind, each.level) == ("erasure", "warning")]


@pytest.mark.parametrize("stream_id", ["person-7", "Person 7", "../..", "*", "\u00e9\U0001f33e", "x" * 200])
async def test_only_the_erased_stream_leaves_the_archives(tmp_path: Path, stream_id: str) -> None:
    usb, nas = disk(tmp_path / "usb"), disk(tmp_path / "nas")
    others = ["person-70", "PERSON-7", "x" * 199]
    async with opened(with_archives(tmp_path / "data", usb=usb, nas=nas)) as node:
        store = node.store("main")
        for name in (stream_id, *others):
            await archive_some(store, name)
            await archive_some(store, name, "nas")
        (usb / f"main-{store.history}" / stream_folder(stream_id) / "0000" / "interrupted.part").touch()
        await store.streams.delete(stream_id, hard=True)
        await erased_everywhere(node)
    assert folders_with(tmp_path, stream_id) == []
    assert [len(archived(usb, nas, stream_id=name)) for name in others] == [8, 8, 8]


async def test_other_stores_in_the_same_directory_keep_their_stream_of_that_name(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "foreign", usb=usb)) as foreign:
        await archive_some(foreign.store("main"))
    config = replace(
        with_archives(tmp_path / "data", usb=usb), stores=(StoreConfig("main"), StoreConfig("other"))
    )
    async with opened(config) as node:
        await archive_some(node.store("other"))
        kept = folders_with(usb)
        await archive_some(node.store("main"))
        await node.store("main").streams.delete("s", hard=True)
        await erased_everywhere(node)
    assert folders_with(usb) == kept
    assert len(kept) == 2


async def test_soft_and_refused_deletes_leave_the_archive(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        await archive_some(store)
        with pytest.raises(WrongExpectedVersion):
            await store.streams.delete("s", hard=True, expected_version=77)
        await store.streams.delete("s")
        await store.streams.delete("another", hard=True)
        await erased_everywhere(node)
        assert len(archived(usb)) == 4
        await store.streams.delete("s", hard=True)
    assert folders_with(usb) == []


async def test_a_node_that_stops_at_once_erases_its_archives_first(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(erasure, "GATHER_S", 1_000)
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        await archive_some(node.store("main"))
        await node.store("main").streams.delete("s", hard=True)
    assert folders_with(usb) == []
    usb.rename(tmp_path / "drawer")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        assert node.info()["erasure"] == []


async def test_an_alarm_that_repeats_an_old_erasure_leaves_the_archive(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        streams = node.store("main").streams
        await archive_some(node.store("main"))
        await streams._context.submit(DeleteStream("main", "s", ANY_VERSION, hard=True), "s", 0)
        await streams.erase_again("s")
        await erased_everywhere(node)
    assert len(archived(usb)) == 4


@pytest.mark.parametrize("mount_point", ["empty", "missing"])
async def test_only_the_disk_that_is_away_stays_pending_until_it_returns(
    tmp_path: Path, mount_point: str
) -> None:
    usb, nas = disk(tmp_path / "usb"), disk(tmp_path / "nas")
    config = with_archives(tmp_path / "data", usb=usb, nas=nas)
    async with opened(config) as node:
        for name in ("usb", "nas"):
            await archive_some(node.store("main"), archive=name)
        usb.rename(tmp_path / "drawer")
        if mount_point == "empty":
            usb.mkdir()
        await node.store("main").streams.delete("s", hard=True)
        await erased(node)
        await eventually(lambda: node.jobs.archive_erasure.pending, equal_to(["usb"]))
        assert folders_with(nas) == []
    async with opened(config) as node:
        (warning,) = await eventually(lambda: warnings(node))
        assert warning.startswith("erasure is pending: deleted data may still be in the archive 'usb'")
        assert "start the node without the archive 'usb'" in warning
        (tmp_path / "drawer").replace(usb)
        await erased_everywhere(node)
        assert folders_with(usb) == []
    usb.rename(tmp_path / "drawer")
    async with opened(config) as node:
        assert node.info()["erasure"] == []


async def test_removing_the_archive_from_the_settings_ends_its_part(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        await archive_some(node.store("main"))
        (usb / MARKER).unlink()
        await node.store("main").streams.delete("s", hard=True)
    async with opened(with_archives(tmp_path / "data")) as node:
        assert node.info()["erasure"] == []
    assert folders_with(usb)


async def test_repeating_the_delete_erases_a_second_disk_at_the_same_place(tmp_path: Path) -> None:
    usb, clock = disk(tmp_path / "usb"), FakeClock()
    async with opened(with_archives(tmp_path / "data", usb=usb), Dependencies(clock=clock)) as node:
        await archive_some(node.store("main"))
        usb.rename(tmp_path / "drawer")
        disk(usb)
        await node.store("main").streams.delete("s", hard=True)
        await erased_everywhere(node)
        usb.rename(tmp_path / "second")
        (tmp_path / "drawer").rename(usb)
        clock.advance(1_000)
        await node.store("main").streams.delete("s", hard=True)
        await erased_everywhere(node)
    assert folders_with(usb) == []


class Usb(RealFiles):
    """Makes the directory `usb` full or read-only, or holds up the renaming of its files."""

    def __init__(self, path: Path) -> None:
        self.path = disk(path)
        self.is_full = self.is_read_only = False
        self.renaming, self.may_rename = threading.Event(), threading.Event()
        self.may_rename.set()

    def free_bytes(self, path: Path) -> int:
        return 0 if self.is_full and path == self.path else super().free_bytes(path)

    def unlink(self, path: Path) -> None:
        if self.is_read_only and path.is_relative_to(self.path):
            raise OSError(errno.EROFS, "Read-only file system")
        super().unlink(path)

    def replace(self, source: Path, target: Path) -> None:
        if target.is_relative_to(self.path):
            self.renaming.set()
            self.may_rename.wait()
        super().replace(source, target)


async def test_a_full_disk_is_erased_and_a_read_only_one_waits_only_if_it_has_the_stream(
    tmp_path: Path,
) -> None:
    usb = Usb(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb.path), Dependencies(files=usb)) as node:
        streams = node.store("main").streams
        await archive_some(node.store("main"))
        usb.is_full = usb.is_read_only = True
        await streams.delete("never archived", hard=True)
        await erased_everywhere(node)
        await streams.delete("s", hard=True)
        (warning,) = await eventually(lambda: warnings(node))
        assert "read-only" in warning
        usb.is_read_only = False
        await erased_everywhere(node)
    assert folders_with(usb.path) == []


async def test_a_removal_that_is_writing_its_archives_brings_nothing_back(tmp_path: Path) -> None:
    first, second = Usb(tmp_path / "a"), disk(tmp_path / "b")
    async with opened(
        with_archives(tmp_path / "data", a=first.path, b=second), Dependencies(files=first)
    ) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(5))
        await store.retention.set("s", max_count=100, archive="b")
        first.may_rename.clear()
        removal = asyncio.create_task(archive_some(store, archive="a"))
        try:
            await eventually(first.renaming.is_set)
            await store.streams.delete("s", hard=True)
            await erased(node)
            await eventually(lambda: node.jobs.archive_erasure.pending, equal_to(["a"]))
        finally:
            first.may_rename.set()
        with pytest.raises(StreamTombstoned):
            await removal
        await erased_everywhere(node)
    assert folders_with(tmp_path) == []


async def test_an_erasure_waits_for_a_write_that_has_not_reached_the_disk(
    tmp_path: Path, monkeypatch
) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        archives = node.jobs.archives
        reached, may_continue = asyncio.Event(), asyncio.Event()
        write = archives._write

        async def late_write(*arguments) -> None:
            reached.set()
            await may_continue.wait()
            await write(*arguments)

        monkeypatch.setattr(archives, "_write", late_write)
        removal = asyncio.create_task(archive_some(node.store("main")))
        await reached.wait()
        await node.store("main").streams.delete("s", hard=True)
        await erased(node)
        may_continue.set()
        with suppress(StreamTombstoned):
            await removal
        await erased_everywhere(node)
    assert folders_with(usb) == []


async def test_a_failed_write_of_the_erased_stream_is_no_longer_reported(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        (folder := usb / f"main-{store.history}").mkdir()
        (folder / stream_folder("s")).touch()
        with pytest.raises(Unavailable):
            await archive_some(store)
        assert await node.jobs.archives.problem("usb")
        await store.streams.delete("s", hard=True)
        await erased_everywhere(node)
        assert await node.jobs.archives.problem("usb") is None


async def test_a_link_in_the_streams_folder_is_not_followed(tmp_path: Path) -> None:
    usb, photos = disk(tmp_path / "usb"), disk(tmp_path / "photos")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        await archive_some(store)
        (usb / f"main-{store.history}" / stream_folder("s") / "link").symlink_to(photos)
        await store.streams.delete("s", hard=True)
    assert (folders_with(usb), (photos / MARKER).exists()) == ([], True)


@pytest.mark.slow
def test_after_any_power_cut_the_archive_has_the_stream_only_if_the_store_has_it(tmp_path: Path) -> None:
    def config(root: Path):
        return with_archives(root / "data", usb=root / "usb")

    async def prepare() -> None:
        disk(tmp_path / "live" / "usb")
        async with opened(config(tmp_path / "live")) as node:
            for name in ("s", "kept"):
                await archive_some(node.store("main"), name)

    async def record() -> None:
        dependencies = Dependencies(clock=FakeClock(), files=power.files, vfs=power.vfs_name)
        async with opened(config(power.root), dependencies) as node:
            await node.store("main").streams.delete("s", hard=True)
            await erased_everywhere(node)

    async def is_erased() -> bool:
        async with opened(config(power.root)) as node:
            await erased_everywhere(node)
            return await node.store("main").streams.is_tombstoned("s")

    asyncio.run(prepare())
    power = PowerCutDisk(tmp_path / "live")
    asyncio.run(record())
    power.close()
    outcomes = set()
    for image in images(power.log, tmp_path / "image", 80, 1):
        # The archive keeps its path, because the node would search one at a new path again in any case.
        power.root.rename(tmp_path / f"before-{len(list(tmp_path.iterdir()))}")
        image.path.rename(power.root)
        outcomes.add(outcome := asyncio.run(is_erased()))
        assert (folders_with(power.root) == []) == outcome, image.describe()
        assert len(archived(power.root / "usb", stream_id="kept")) == 4
    assert outcomes == {False, True}


async def test_the_command_names_the_archives_before_it_asks(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(risks, "can_ask", lambda: True)
    usb, nas = disk(tmp_path / "usb"), disk(tmp_path / "nas")
    async with running_node(tmp_path / "data", {"archives": [f"usb={usb}", f"nas={nas}"]}) as node:
        await node.append("s", 1)
        line = ["delete", "s", "--hard", "--url", node.url]
        declined = await asyncio.to_thread(CliRunner().invoke, main, line, input="n\n")
        scripted = await asyncio.to_thread(CliRunner().invoke, main, [*line, "--yes"])
    named = [
        f"warning: this also deletes what the store has of s in the archive '{name}'"
        for name in ("nas", "usb")
    ]
    assert (declined.exit_code, declined.output.splitlines()[:2]) == (1, named)
    assert declined.output.splitlines()[2].startswith("Delete s permanently?")
    assert (scripted.exit_code, scripted.stderr.splitlines()) == (0, named)
