"""Tests that events are removed only after they are archived, even if the archive's disk fails."""

from __future__ import annotations

import asyncio
import errno
import re
import shutil
import threading
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from blockbuster import BlockBuster

import shoal
from shoal.errors import DiskFull, InvalidRequest, Unavailable
from shoal.node import archives
from shoal.node.node import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.marked import MARKER
from shoal.store.streams import scavenging
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.archives import archived, disk, first_version, with_archives
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import images
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import events, inline, opened

MOVE: dict[str, Any] = {"keep_versions": 1, "require_snapshot": False, "archive": "usb"}


class FakeUsb(RealFiles):
    """Real file operations, except that files in the archive directory fail in the way that `fault` selects."""

    def __init__(self, path: Path) -> None:
        self.path, self.fault = path, ""
        self.responds = threading.Event()
        self._own: set[int] = set()

    def create(self, path: Path) -> int:
        descriptor = super().create(path)
        if path.is_relative_to(self.path):
            self._own.add(descriptor)
        return descriptor

    def close(self, fd: int) -> None:
        self._own.discard(fd)
        super().close(fd)

    def write(self, fd: int, data: bytes, offset: int) -> None:
        match self.fault if fd in self._own else "":
            case "full":
                raise OSError(errno.ENOSPC, "No space left on device")
            case "garbles":
                data = data[:50] + bytes([data[50] ^ 1]) + data[51:]
            case "unplugged":
                (self.path / MARKER).unlink()
            case "hangs":
                self.responds.wait()
        super().write(fd, data, offset)

    def sync_dir(self, path: Path) -> None:
        if path.is_relative_to(self.path) and self.fault in {"share", "broken"}:
            raise OSError(errno.EINVAL if self.fault == "share" else errno.EIO, "Input/output error")
        super().sync_dir(path)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ("missing", "is missing"),
        ("empty", "not mounted"),
        ("unplugged", "not mounted"),
        ("full", "is full"),
        ("garbles", "other data"),
        ("broken", "Input/output error"),
    ],
)
async def test_nothing_is_removed_until_the_disk_works_again(tmp_path: Path, fault: str, why: str) -> None:
    usb = FakeUsb(disk(tmp_path / "usb"))
    async with opened(with_archives(tmp_path / "data", usb=usb.path), Dependencies(files=usb)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(20))
        await store.streams.append("t", ANY_VERSION, events(20))
        stored = await store.streams.read("s")
        await store.retention.set("s", max_bytes=1, archive="usb")
        await store.retention.set("*", max_count=2, force=True)
        usb.fault = fault
        if fault in {"missing", "empty"}:
            shutil.rmtree(usb.path)
        if fault == "empty":
            usb.path.mkdir()
        node.sequencer.disk_full = DiskFull()
        for _ in range(2):  # with a full disk, the second run falls back to forced removal
            await store.retention.enforce()
        node.sequencer.disk_full = None
        with pytest.raises(Unavailable, match=why):
            await store.streams.scavenge("s", keep_versions=1, require_snapshot=False, force=True)
        assert (await first_version(store), await first_version(store, "t")) == (0, 18)
        (problem,) = map(str, await node.findings(names=False))
        assert why in problem
        assert (await store.retention.get("*")).notes == [problem]
        assert not [*tmp_path.rglob("*.part")]
        if fault == "empty":
            assert not [*usb.path.iterdir()]
        usb.fault = "share"
        disk(usb.path)
        await store.retention.enforce()
        assert await first_version(store) == 19
        assert archived(usb.path) == stored[:19]
        assert await node.findings(names=False) == []


async def test_a_hanging_share_blocks_neither_the_node_nor_its_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archives, "WRITE_S", 0.05)
    usb = FakeUsb(disk(tmp_path / "usb"))
    usb.fault = "hangs"
    try:
        async with opened(with_archives(tmp_path / "data", usb=usb.path), Dependencies(files=usb)) as node:
            store = node.store("main")
            for _ in range(3):
                await store.streams.append("s", ANY_VERSION, events(5))
                with pytest.raises(Unavailable, match="does not respond"):
                    await store.streams.scavenge("s", **MOVE)
            assert "does not respond" in (await node.findings(names=False))[0].what
            assert await first_version(store) == 0
    finally:
        usb.responds.set()


async def test_every_matching_policy_gets_the_events_also_after_a_restart(tmp_path: Path) -> None:
    usb, nas = disk(tmp_path / "usb"), disk(tmp_path / "nas")
    async with opened(with_archives(tmp_path / "data", usb=usb, nas=nas)) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(20))
        await store.retention.set("?", max_count=100, archive="nas")
        await store.streams.scavenge("s", before_version=10, **MOVE)
        assert len(archived(usb)) == len(archived(nas)) == 10
        policies = await store.retention.list()
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        assert await store.retention.list() == policies
        with pytest.raises(Unavailable, match="--archive nas=DIR"):
            await store.streams.scavenge("s", **MOVE)
        assert "lacks it" in (await node.findings(names=False))[0].what
        assert await first_version(store) == 10


@pytest.mark.parametrize("name", ["nas", "../usb", "", 5])
async def test_only_a_configured_name_is_accepted(tmp_path: Path, name: Any) -> None:
    async with opened(with_archives(tmp_path / "data", usb=disk(tmp_path / "usb"))) as node:
        store = node.store("main")
        with pytest.raises(InvalidRequest, match="=DIR"):
            await store.retention.set("s", max_count=1, archive=name)
        with pytest.raises(InvalidRequest, match="=DIR"):
            await store.streams.scavenge_matching("*", keep_versions=1, archive=name)


async def test_any_stream_id_gets_its_own_portable_folder(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    names = ["a", "A", "a.", "...", "../../x", "CON", "a:b\\c", "é", "e\u0301", "x" * 250, "x" * 251]
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        for name in names:
            await store.streams.append(name, ANY_VERSION, [NewEvent("e", name), NewEvent("e", 0)])
        await store.streams.scavenge_matching("*", **MOVE)
    assert [event.data for name in names for event in archived(usb, stream_id=name)] == names
    assert all(re.fullmatch(r"[a-z0-9_-]{1,80}(\.jsonl\.lz4)?", path.name) for path in usb.rglob("*"))


async def test_many_small_removals_leave_one_file(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        for _ in range(10):
            await store.streams.append("s", ANY_VERSION, events(3))
            await store.streams.scavenge("s", **MOVE)
    assert len([*usb.rglob("*.lz4")]) == 1
    assert [event.version for event in archived(usb)] == [*range(29)]


@pytest.fixture
def blocking_is_fine(nothing_blocks_the_loop: BlockBuster) -> Iterator[None]:
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


@pytest.mark.usefixtures("blocking_is_fine")
async def test_a_power_cut_never_loses_a_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scavenging, "ARCHIVED_EVENTS", 4)
    usb = disk(tmp_path / "disk" / "usb")
    recorded = PowerCutDisk(usb.parent)
    means = Dependencies(clock=FakeClock(), files=recorded.files, workers=inline, vfs=recorded.vfs_name)
    async with opened(with_archives(usb.parent / "data", usb=usb), means) as node:
        store = node.store("main")
        await store.streams.append("s", ANY_VERSION, events(13))
        stored = await store.streams.read("s")
        recorded.mark("appended")
        await store.streams.scavenge("s", **MOVE)
    recorded.close()
    firsts = set()
    for image in images(recorded.log, tmp_path / "image", 40, seed=1):
        if image.marks:
            usb = image.path / "usb"
            config = with_archives(image.path / "data", usb=usb)
            async with opened(config, Dependencies(clock=FakeClock(), workers=inline)) as node:
                firsts.add(await first_version(node.store("main")))
                await node.store("main").streams.scavenge("s", **MOVE)
            assert archived(usb) == stored[:12], image.describe()
    assert firsts == {0, 4, 8, 12}


@pytest.mark.parametrize("is_remote", [False, True])
async def test_a_policy_keeps_its_archive_until_that_is_ended(tmp_path: Path, *, is_remote: bool) -> None:
    usb = await asyncio.to_thread(disk, tmp_path / "usb")
    async with AsyncExitStack() as stack:
        if is_remote:
            node = await stack.enter_async_context(running_node(tmp_path, {"archives": {"usb": str(usb)}}))
            retention = (await stack.enter_async_context(shoal.connect(node.url))).retention
        else:
            node = await stack.enter_async_context(opened(with_archives(tmp_path / "data", usb=usb)))
            retention = node.store("main").retention
        await retention.set("s", max_count=50, archive="usb", roll_up_ms=60_000)
        assert (await retention.set("s", max_count=20)).archive == "usb"
        assert [(each.archive, each.roll_up_ms) for each in await retention.list()] == [("usb", 60_000)]
        assert (
            "ends the policy's archive 'usb'"
            in (await retention.set("s", max_count=20, archive=False)).remarks[0]
        )
        assert [(each.archive, each.roll_up_ms) for each in await retention.list()] == [(None, 60_000)]
