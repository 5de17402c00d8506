"""On a nearly full disk, a node overrides holds in a fixed order, and only as far as it must."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal import connect
from shoal.client.retry import RetryPolicy
from shoal.errors import DiskFull
from shoal.features.connectors.definitions import OutputDefinition
from shoal.model.reads.selection import Selection
from shoal.node import room
from shoal.node.node import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.store.common.projection_reports import ProjectionReport
from shoal.store.streams.making_room import RoomMaker, shares
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent, StreamWrite
from tests.support.archives import disk, with_archives
from tests.support.disk.tmpfs import run_on_tmpfs
from tests.support.fixtures.nodes import SEGMENT, opened, small
from tests.support.processes.shoald import Shoald, free_port
from tests.support.waiting import eventually

KB = 1_000
MIB = 1024 * 1024


async def fill(store, stream_id, count, size=10 * KB):
    await store.streams.append(
        stream_id, ANY_VERSION, [NewEvent("e", os.urandom(size)) for _ in range(count)]
    )


async def first_of(store, stream_id):
    return (await store.streams.read_page(stream_id, 0, 1)).events[0].version


async def free(node, wanted_bytes):
    """Make one attempt, and return the holds that the main store now reports as overridden."""
    await RoomMaker([each.retention.spare_events() for each in node.stores.values()], wanted_bytes, 0).run()
    return {each.subject.removeprefix("main/"): each.data["count"] for each in await overridden(node)}


async def overridden(node, may_see=lambda *_: True):
    found = await node.store("main").subscriptions.progress.findings(may_see)
    return [each for each in found if each.kind == "retention-overridden"]


@given(
    st.lists(
        st.tuples(st.integers(0, 50), st.integers(0, 50)).map(lambda two: (max(two), min(two))), max_size=6
    ),
    st.integers(1, 200),
)
def test_the_shares_are_those_of_taking_a_byte_at_a_time_from_all_the_largest_streams(streams, wanted):
    taken = [0] * len(streams)
    while sum(taken) < wanted and (
        left := {at: size - taken[at] for at, (size, spare) in enumerate(streams) if taken[at] < spare}
    ):
        for at in (at for at, size in left.items() if size == max(left.values())):
            taken[at] += 1
    assert shares(streams, wanted) == taken


async def test_each_kind_of_hold_goes_only_when_the_lighter_ones_are_used_up(tmp_path):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        store.retention.stop_timer()
        # The sizes rise with the weight of the hold, so they alone would give the opposite order.
        counts = {"free": 11, "owners": 12, "unsent": 13, "saved": 14}
        for stream_id, count in counts.items():
            await fill(store, stream_id, count)
        await store.subscriptions.create("stream", "unsent", "mail")
        await store.snapshots.save("saved", 0, {})
        await store.retention.provide("own*", 1, create=True)
        await store.retention.set("owners", max_count=1_000)
        for stream_id in ("free", "unsent", "saved"):
            await store.retention.set(stream_id, max_count=1)
        await store.streams.scavenge("saved", before_version=1)

        async def left():
            return [count - await first_of(store, stream_id) for stream_id, count in counts.items()]

        assert (await free(node, 95 * KB), await left()) == ({}, [1, 12, 13, 13])
        assert (await free(node, 105 * KB), await left()) == ({"policies": 11}, [1, 1, 13, 13])
        assert (await free(node, 115 * KB), await left()) == ({"policies": 11}, [1, 1, 1, 13])
        assert (await free(node, 10 * KB))["snapshots"] == 13 - (await left())[3] in (1, 2)


async def test_an_overridden_hold_is_reported_for_a_day_also_after_a_restart(tmp_path):
    clock = FakeClock()
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        store = node.store("main")
        await store._report_projection("ledger", ProjectionReport(Selection(), is_new=True), "")
        await store.retention.set("s", max_count=1)
        for total in (4, 9):
            await fill(store, "s", 5)
            assert await free(node, 1_000 * KB) == {"projections": total}
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        (finding,) = await overridden(node)
        assert "9 old events that a followed projection had not applied, as in 's'" in finding.what
        assert await overridden(node, lambda kind, _: kind != "all") == []
        clock.advance(86_400_000)
        assert await overridden(node) == []


async def test_the_largest_stream_of_all_stores_gives_first_and_nothing_within_a_limit_goes(tmp_path):
    async with opened(small(tmp_path, "main", "other")) as node:
        main, other = node.store("main"), node.store("other")
        for store in (main, other):
            await store.subscriptions.create("event_type", "e", "mail")
            await store.retention.set("held-*", max_count=5)
        await fill(main, "held-till", 100, size=KB)
        await fill(main, "without-policy", 60)
        await fill(other, "held-camera", 50)
        await free(node, 100 * KB)
        assert (await first_of(main, "held-till"), await first_of(other, "held-camera")) in ((0, 10), (0, 11))
        await free(node, 10_000 * KB)
        assert [await first_of(main, each) for each in ("held-till", "without-policy")] == [95, 0]
        assert await first_of(other, "held-camera") == 45


async def test_a_stream_without_its_archive_stays_and_others_stand_in(tmp_path):
    usb = disk(tmp_path / "usb")
    async with opened(with_archives(tmp_path / "data", usb=usb)) as node:
        store = node.store("main")
        await store.subscriptions.create("event_type", "e", "mail")
        await store.retention.set("large", max_count=1, archive="usb")
        await store.retention.set("small", max_count=1)
        await fill(store, "large", 30)
        await fill(store, "small", 10)
        await asyncio.to_thread((usb / "shoal-archive").unlink)
        await free(node, 35 * KB)
        assert (await first_of(store, "large"), await first_of(store, "small")) in ((0, 4), (0, 5))


async def test_a_built_in_policy_skips_the_owners_streams_while_the_disk_has_room(tmp_path):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.retention.set("mqtt/meter", max_count=1_000)
        await store.retention.provide("mqtt/*", 25 * KB, create=True)
        for stream_id in ("mqtt/meter", "mqtt/camera"):
            await fill(store, stream_id, 10)
        await store.retention.enforce()
        assert [await first_of(store, each) for each in ("mqtt/meter", "mqtt/camera")] == [0, 8]
        assert (await store.retention.get("mqtt/*")).events == 0


class TightFiles(RealFiles):
    """A disk whose free space the test sets."""

    free = 10**12

    def free_bytes(self, _directory):
        return self.free


@asynccontextmanager
async def with_a_forgotten_subscription(tmp_path, monkeypatch, files):
    monkeypatch.setattr(room, "PAUSE_S", 0.01)
    async with opened(small(tmp_path), Dependencies(files=files)) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "s", "mail")
        await store.retention.set("s", max_count=1)
        for _ in range(10):
            await fill(store, "s", 5)
        yield node, store


async def looks(files, monkeypatch, count=20):
    """Wait until the node has measured its disk this often."""
    calls = []
    monkeypatch.setattr(files, "free_bytes", lambda _: calls.append(None) or files.free)
    await eventually(lambda: len(calls) >= count)


async def test_a_node_frees_only_what_it_lacks(tmp_path, monkeypatch):
    files = TightFiles()
    async with with_a_forgotten_subscription(tmp_path, monkeypatch, files) as (node, store):
        await node.hold()
        files.free = 3 * SEGMENT
        await looks(files, monkeypatch)
        assert await first_of(store, "s") == 0
        # The free pages in the file count as room, so one step is enough although the disk frees nothing.
        monkeypatch.setattr("shoal.storage.tables.database.LEAST_PAGES", 10**6)
        files.free -= 1
        first = await eventually(lambda: first_of(store, "s"))
        await looks(files, monkeypatch)
        assert first == await first_of(store, "s") < 10
        (loss,) = await store.streams.read("$retention")
        assert (loss.data["subscription"], loss.data["last_version"]) == ("mail", first - 1)


async def test_no_hold_is_overridden_while_a_removal_would_free_nothing(tmp_path, monkeypatch):
    files = TightFiles()
    async with with_a_forgotten_subscription(tmp_path, monkeypatch, files) as (node, store):
        node._engine.pinned = True
        files.free = 2 * SEGMENT
        await looks(files, monkeypatch)
        assert await first_of(store, "s") == 0
        node._engine.pinned = False
        await eventually(lambda: first_of(store, "s"))


async def test_a_disk_that_shows_room_but_keeps_refusing_appends_gets_room_too(tmp_path, monkeypatch):
    files = TightFiles()
    async with with_a_forgotten_subscription(tmp_path, monkeypatch, files) as (node, store):
        monkeypatch.setattr(room, "QUOTA_S", 3_600)
        node._free_space.full = DiskFull("the quota is used up")
        await looks(files, monkeypatch)
        assert await first_of(store, "s") == 0
        monkeypatch.setattr(room, "QUOTA_S", 0)
        await eventually(lambda: first_of(store, "s"))


async def test_appends_wait_in_their_order_for_the_next_look_while_removals_pass(tmp_path):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await fill(store, "s", 3, size=1)
        allowance = node.sequencer.allowance
        allowance.ask = lambda: None
        allowance.grant(0, 0)
        appends = [asyncio.ensure_future(store.streams.append("s", n, [NewEvent("e", n)])) for n in (2, 3)]
        assert (await store.streams.scavenge("s", keep_versions=1, require_snapshot=False)).events == 2
        assert await store.streams.get_version("s") == 2
        allowance.grant(0, 1)
        assert (await appends[0], await store.streams.get_version("s")) == (3, 3)
        allowance.grant(0, 1)
        assert await appends[1] == 4


async def fill_three_times(directory: Path, shape: str) -> None:
    """Run in a process that sees the small file system."""
    shapes = {"pictures": (1, 200 * KB, 1, 15 * MIB), "readings": (20, 2 * KB, 4, 6 * MIB)}
    streams, size, batch, least_bytes = shapes[shape]
    settings = {"RESERVE": 8 * MIB, "SEGMENT": MIB}
    node = Shoald(
        directory / "data", environ={f"SHOAL_STORAGE_{k}_BYTES": str(v) for k, v in settings.items()}
    )
    await node.start()
    try:
        async with connect(node.url, retry=RetryPolicy(attempts=1)) as store:
            await store.outputs.set("office", OutputDefinition(f"shoal+http://127.0.0.1:{free_port()}"))
            await store.retention.set("*", max_count=10)
            await fill(store, "till", 100, size=100)
            for _ in range(3 * 40 * MIB // (streams * batch * (size + 200))):
                events = [NewEvent("e", os.urandom(size)) for _ in range(batch)]
                await store.streams.append_many(
                    [StreamWrite(f"s{n}", ANY_VERSION, events) for n in range(streams)]
                )
            assert await first_of(store, "till") == 0
            page = await store.streams.read_page("s0", 0, 1)
            assert page.events[0].version > 0
            # The reserve, the journal and the margin take 22 MiB. Indexes and the ids of removed readings take more.
            assert (page.version + 1 - page.events[0].version) * streams * size > least_bytes
    finally:
        await node.close()


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.parametrize("shape", ["pictures", "readings"])
def test_a_small_disk_with_a_dead_output_takes_appends_through_three_fillings(tmp_path, shape):
    run_on_tmpfs(tmp_path, "40m", "-m", __name__, tmp_path, shape)


if __name__ == "__main__":
    asyncio.run(fill_three_times(Path(sys.argv[1]), sys.argv[2]))
