"""Tests that a failure to write to an archive appears in every report, and holds up no other stream."""

from __future__ import annotations

import asyncio
import errno
import json
import threading
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from shoal.http import board_health
from shoal.node import archives
from shoal.node.node import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.marked import MARKER
from shoal.storage.transfer.archive_files import stream_folder
from shoal.store.api import Store
from shoal.store.streams.making_room import RoomMaker
from shoal.types import ANY_VERSION
from shoal_host.group import main
from tests.support.archives import archived, disk, first_version, with_archives
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.nodes import events, opened
from tests.support.waiting import equal_to, eventually


async def test_a_full_disk_is_reported_before_any_write(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")

    class FullUsb(RealFiles):
        def free_bytes(self, path: Path) -> int:
            return 0 if path == usb else super().free_bytes(path)

    async with opened(with_archives(tmp_path / "data", usb=usb), Dependencies(files=FullUsb())) as node:
        (problem,) = map(str, await node.findings(names=False))
        assert "is full" in problem


@pytest.mark.slow
async def test_the_leaders_unmounted_archive_shows_in_health_and_in_commands_sent_to_a_follower(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(board_health, "level_of", lambda *_: "ok")  # ignore this machine's real health
    one, two = disk(tmp_path / "one"), disk(tmp_path / "two")
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(2, archives=[f"usb={one}"])
        await cluster.stop("n2")
        follower = await cluster.start("n2", archives=[f"usb={two}"])
        await cluster.ready("n2")
        await cluster.restore_leader("n1")
        await eventually(leader.node.members.archives, equal_to({"n2": ("usb",)}))

        async def shoal(*arguments: str) -> Any:
            line = [*arguments, "--url", follower.http.url, "--json"]
            return json.loads((await asyncio.to_thread(CliRunner().invoke, main, line)).stdout)

        await shoal("retention", "set", "s", "--max-count", "5", "--archive", "usb")
        assert (await leader.http.call("GET", "/v1/health")).json["problems"] == []
        (one / MARKER).unlink()
        health = (await leader.http.call("GET", "/v1/health")).json
        assert ("archive", "warning") in [(each["kind"], each["level"]) for each in health["findings"]]
        assert (await shoal("retention", "list"))["notes"] == health["problems"]
        (step,) = [each for each in (await shoal("doctor"))["steps"] if "not mounted" in each["what"]]
        assert leader.http.url in step["step"]


async def fill(store: Store, *stream_ids: str) -> None:
    for stream_id in stream_ids:
        await store.streams.append(stream_id, ANY_VERSION, events(20))


class UsbWithABadFolder(RealFiles):
    """Raises `error` for every file in the archive's folder of the stream `a`."""

    def __init__(self, error: Exception | None) -> None:
        self.error = error

    def create(self, path: Path) -> int:
        if self.error is not None and stream_folder("a") in path.parts:
            raise self.error
        return super().create(path)


async def test_a_stream_that_cannot_be_archived_stays_and_holds_up_no_other(tmp_path: Path) -> None:
    usb = disk(tmp_path / "usb")
    files = UsbWithABadFolder(OSError(errno.EIO, "Input/output error"))
    async with opened(with_archives(tmp_path / "data", usb=usb), Dependencies(files=files)) as node:
        store = node.store("main")
        store.retention.stop_timer()
        await store.retention.set("?", max_count=2, archive="usb")
        await store.retention.set("other", max_count=2, archive="usb")
        for first in (18, 38):
            await fill(store, "a", "b", "other")
            await store.retention.enforce()
            assert [await first_version(store, each) for each in ("a", "b", "other")] == [0, first, first]
            assert [len(archived(usb, stream_id=each)) for each in ("b", "other")] == [first, first]
            for names in (False, True):
                (finding,) = await node.findings(names=names)
                assert "Input/output error" in finding.what
                assert ("stream 'a'" in finding.what) == names
        files.error = None
        await store.retention.enforce()
        assert await first_version(store, "a") == len(archived(usb, stream_id="a")) == 38
        assert await node.findings(names=True) == []


async def test_an_unexpected_error_of_one_stream_is_raised_after_the_others_are_shortened(
    tmp_path: Path,
) -> None:
    config = with_archives(tmp_path / "data", usb=disk(tmp_path / "usb"))
    async with opened(config, Dependencies(files=UsbWithABadFolder(KeyError("a defect")))) as node:
        store = node.store("main")
        store.retention.stop_timer()
        await store.retention.set("?", max_count=2, archive="usb")
        await store.retention.set("other", max_count=2)
        for first in (18, 38):
            await fill(store, "a", "b", "other")
            with pytest.raises(KeyError, match="a defect"):
                await store.retention.enforce()
            assert [await first_version(store, each) for each in ("a", "b", "other")] == [0, first, first]


@pytest.mark.parametrize("error", [OSError(errno.EIO, "Input/output error"), KeyError("a defect")])
async def test_other_streams_make_room_if_the_largest_cannot_be_archived(
    tmp_path: Path, error: Exception
) -> None:
    usb = disk(tmp_path / "usb")
    async with opened(
        with_archives(tmp_path / "data", usb=usb), Dependencies(files=UsbWithABadFolder(error))
    ) as node:
        store = node.store("main")
        store.retention.stop_timer()
        await store.retention.set("?", max_count=2, archive="usb")
        await fill(store, "a", "a", "a", "b")
        with nullcontext() if isinstance(error, OSError) else pytest.raises(KeyError, match="a defect"):
            assert await RoomMaker([store.retention.spare_events()], 100, 0).run()
        assert await first_version(store, "a") == 0
        assert await first_version(store, "b") == len(archived(usb, stream_id="b")) > 0


@pytest.mark.slow
async def test_a_stream_whose_write_always_takes_too_long_goes_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    responds = threading.Semaphore(0)

    class SlowFolder(RealFiles):
        def create(self, path: Path) -> int:
            if stream_folder("a") in path.parts:
                responds.acquire()
                raise OSError(errno.EIO, "Input/output error")
            return super().create(path)

    monkeypatch.setattr(archives, "WRITE_S", 1.0)
    config = with_archives(tmp_path / "data", usb=disk(tmp_path / "usb"))
    async with opened(config, Dependencies(files=SlowFolder())) as node:
        store = node.store("main")
        store.retention.stop_timer()
        await store.retention.set("?", max_count=2, archive="usb")
        await store.retention.set("other", max_count=2)
        for firsts in ([0, 0, 18], [0, 38, 38], [0, 58, 58]):
            await fill(store, "a", "b", "other")
            await store.retention.enforce()
            (finding,) = await node.findings(names=True)
            responds.release()
            assert [await first_version(store, each) for each in ("a", "b", "other")] == firsts
            assert "does not respond, most recently for the stream 'a'" in finding.what
