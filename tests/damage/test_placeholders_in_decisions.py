"""Tests that aggregates and conditions are refused across a gap, and what removals and copies do with placeholders."""

from __future__ import annotations

import asyncio
import csv
import json
from functools import partial
from io import BytesIO
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery
from eventsourcing.persistence import DataError, StoredEvent
from eventsourcing.utils import Environment
from msgspec.structs import replace

import shoal
from shoal.adapters.eventsourcing.datastore import Datastore
from shoal.adapters.eventsourcing.dcb import ShoalDCBRecorder
from shoal.adapters.eventsourcing.layout import Layout
from shoal.adapters.eventsourcing.recorders import ShoalProcessRecorder
from shoal.errors import ConditionFailed, EventsLost, WrongExpectedVersion
from shoal.store.api import Store
from shoal.store.transfer.export_file import Header, Reader, Writer
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, Condition, NewEvent, Query, QueryItem, StreamWrite
from shoal_host.group import main
from tests.support.archives import archived, disk, with_archives
from tests.support.fixtures.alarms import stepped
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.cluster import in_process_cluster, voters
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import image, opened, small
from tests.support.placeholders import time_at, with_gaps
from tests.support.waiting import containing, equal_to, eventually

ONE = NewEvent("t", {"n": {"$sum": 1}})
GAP = [("s", None if version in (3, 4) else ONE) for version in range(8)]
"""The stream `s`, whose versions 3 and 4, at positions 4 and 5, are lost."""
MARKS = [event is None for _, event in GAP]
QUERY = Query((QueryItem(("booked",), ("seat:1",)),))


@pytest.fixture
async def data_dir(tmp_path: Path) -> Path:
    return await with_gaps(tmp_path / "data", [*GAP, ("whole", ONE), ("whole", NewEvent("$lost", {}))])


async def book(store: Store, after: int) -> int:
    write = StreamWrite("bookings", ANY_VERSION, [NewEvent("booked", {})])
    return (await store.streams.append_many([write], Condition(QUERY, after))).position


async def marks(store: Store) -> list[bool]:
    return [event.lost for event in await store.streams.read("s")]


async def command(*arguments: str, code: int = 0) -> Result:
    result = await asyncio.to_thread(CliRunner().invoke, main, arguments, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


async def test_an_aggregate_across_a_gap_is_refused_until_a_snapshot_covers_it(store: Store) -> None:
    assert (await store.aggregate("s", at=2)).state == {"n": 3}
    assert (await store.aggregate("whole")).state == {"n": 1}
    await store.snapshots.save("s", 3, {"n": {"$sum": 4}})
    for options in ({}, {"at": 4}, {"fold": "right"}, {"until": time_at(7)}, {"until": time_at(2)}):
        with pytest.raises(EventsLost, match="snapshot of version 4 or later") as refusal:
            await store.aggregate("s", **options)
        assert (refusal.value.stream_id, refusal.value.version) == ("s", 4)
    await store.snapshots.save("s", 4, {"n": {"$sum": 5}})
    assert (await store.aggregate("s")).state == {"n": 8}
    assert (await store.aggregate("s", until=time_at(7))).state == {"n": 7}
    with pytest.raises(EventsLost, match="unknown whether it had happened"):
        await store.aggregate("s", until=time_at(3))


async def test_a_condition_fails_at_a_gap_until_the_caller_has_read_past_it(store: Store) -> None:
    for after, position in ((0, 4), (4, 5)):
        with pytest.raises(ConditionFailed, match="lost to damage") as refusal:
            await book(store, after)
        assert (refusal.value.position, refusal.value.lost) == (position, True)
    assert await book(store, 5) == 11
    assert await book(store, (await store.streams.query(QUERY)).head) == 12


async def test_an_event_that_matches_before_the_gap_is_not_called_lost(store: Store) -> None:
    for event_type, after, position in (("t", 0, 1), ("$lost", 5, 10)):
        with pytest.raises(ConditionFailed) as refusal:
            await store.streams.append_many(
                [StreamWrite("x", ANY_VERSION, [ONE])], Condition(Query((QueryItem((event_type,)),)), after)
            )
        assert (refusal.value.position, refusal.value.lost) == (position, False)


async def test_a_refused_condition_is_refused_again_when_the_journal_is_replayed(
    data_dir: Path, tmp_path: Path
) -> None:
    async with opened(small(data_dir)) as node:
        with pytest.raises(ConditionFailed):
            await book(node.store("main"), 0)
        await book(node.store("main"), 5)
        crashed = await asyncio.to_thread(image, data_dir, tmp_path / "crashed")
    async with opened(small(crashed)) as node:
        assert [event.position for event in await node.store("main").streams.read("bookings")] == [11]


async def test_a_removed_placeholder_still_fails_conditions_but_a_deleted_one_does_not(
    data_dir: Path, tmp_path: Path
) -> None:
    async with opened(small(await asyncio.to_thread(image, data_dir, tmp_path / "deleted"))) as node:
        await node.store("main").streams.delete("s")
        await book(node.store("main"), 0)
    for _ in ("from memory", "from the database"):
        async with opened(small(data_dir)) as node:
            await node.store("main").streams.scavenge("s", before_version=7, require_snapshot=False)
            with pytest.raises(ConditionFailed) as refusal:
                await book(node.store("main"), 0)
            assert (refusal.value.position, refusal.value.removed) == (5, True)
            await book(node.store("main"), 5)


async def test_a_retry_of_a_lost_append_conflicts_or_is_stored_again(store: Store) -> None:
    retried = [NewEvent("t", {}, event_id="the-lost-one")]
    with pytest.raises(WrongExpectedVersion):
        await store.streams.append("s", 2, retried)
    assert await store.streams.append("s", ANY_VERSION, retried) == 8


@pytest.mark.parametrize(("before", "first"), [(3, 2), (4, 3), (6, 3), (7, 6)])
async def test_a_placeholder_expires_with_the_next_event_that_survived(
    data_dir: Path, before: int, first: int
) -> None:
    async with opened(small(data_dir)) as node:
        streams = node.store("main").streams
        await streams.scavenge("s", before=time_at(before), require_snapshot=False)
        assert (await streams.read("s", allow_removed=True))[0].version == first


@pytest.mark.slow
async def test_archives_and_backups_keep_placeholders(data_dir: Path, tmp_path: Path) -> None:
    archive = await asyncio.to_thread(disk, tmp_path / "archive")
    async with opened(with_archives(data_dir, usb=archive)) as node:
        backup = await back_up(node, tmp_path / "backup")
        await node.store("main").streams.scavenge(
            "s", before_version=7, require_snapshot=False, archive="usb"
        )
    assert [event.lost for event in await asyncio.to_thread(archived, archive)] == MARKS[:7]
    async with opened(await restored([backup], tmp_path / "restored")) as node:
        assert await marks(node.store("main")) == MARKS


@pytest.mark.slow
async def test_an_export_shows_the_gaps_and_an_import_refuses_their_streams(tmp_path: Path) -> None:
    file = tmp_path / "all.jsonl"
    async with running_node(
        await with_gaps(tmp_path / "data", [*GAP, ("$lost", None), ("whole", ONE)])
    ) as node:
        await command("export", str(file), "--url", node.url)
        printed = (await command("read", "s", "--url", node.url)).stdout.splitlines()
        assert ["(lost to damage)" in line for line in printed] == MARKS
        printed = json.loads((await command("read", "s", "--json", "--url", node.url)).stdout)["events"]
        assert [event.get("lost", False) for event in printed] == MARKS
        await command("aggregate", "s", "--url", node.url, code=7)
    lines = [*map(json.loads, (await asyncio.to_thread(file.read_text)).splitlines())]
    assert [line["position"] for line in lines if line.get("lost")] == [4, 5, 9]
    async with running_node(tmp_path / "other") as node, shoal.connect(node.url) as other:
        refused = await command("import", str(file), "--url", node.url, code=3)
        assert "refused stream 's', line 5: version 3 is a placeholder" in refused.stderr
        assert "refused stream '$lost'" in refused.stderr
        assert (await other.streams.get_version("s"), await other.streams.get_version("whole")) == (-1, 0)
        items = [*Reader(BytesIO(await asyncio.to_thread(file.read_bytes)))]
        unannounced = Writer(Header(), None)
        await asyncio.to_thread(file.write_bytes, unannounced.encode(items) + unannounced.end())
        await command("import", str(file), "--url", node.url, code=3)
        assert await other.streams.get_version("s") == 2
        forced = await command("import", str(file), "--no-snapshot", "--url", node.url)
        assert "2 of the events are placeholders" in forced.stderr
        assert await marks(other) == [False] * len(GAP)
        assert [event.event_type == "$lost" for event in await other.streams.read("s")] == MARKS


@pytest.mark.slow
async def test_new_members_get_the_placeholders_and_decide_alike(
    data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with opened(small(data_dir)) as node:
        first = replace(small(tmp_path / "n1"), node_id="n1", cluster_id="reef")
        await restored([await back_up(node, tmp_path / "backup")], first.data_dir, first)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(1)
        await cluster.start("n2")
        await leader.change("join", address=cluster.peer_address("n2"))
        await eventually(lambda: caplog.text, containing("switches to these copies"))
        await cluster.stop("n2")  # as the supervisor of a real node does
        await cluster.start("n2")
        await eventually(lambda: voters(leader), equal_to(2))
        refused = await command(
            "cluster", "add", "n3", "--adopt", str(data_dir), "--url", leader.http.url, code=2
        )
        assert "version 3 of stream 's' in store 'main' was lost" in refused.stderr
        for member in cluster.up.values():
            async with shoal.connect(member.http.url) as store:
                with pytest.raises(ConditionFailed) as refusal:
                    await book(store, 0)
                assert refusal.value.lost
                await book(store, 5)
        for member in cluster.up.values():
            read = await member.http.call("GET", "/v1/events?consistency=linearizable")
            assert [event.get("lost", False) for event in read.json["events"]] == [*MARKS, *[False] * 4]


async def test_a_placeholder_is_no_sign_of_life_for_an_alarm(tmp_path: Path) -> None:
    await with_gaps(tmp_path, [("s", None)])
    async with stepped(tmp_path, FakeClock()) as alarms:
        status = await alarms.set({"kind": "silent", "stream": "s"}, for_s=60)
        assert "has had no event that this alarm counts" in status.warning


@pytest.mark.slow
async def test_another_shoal_is_told_of_each_gap_and_the_output_counts_it(tmp_path: Path) -> None:
    data_dir = await with_gaps(tmp_path / "data", [*GAP, ("$lost", None), ("s", NewEvent("$lost", {}))])
    async with running_node(data_dir) as node, running_node(tmp_path / "central") as central:
        await node.call("PUT", "/v1/outputs/central", {"url": f"shoal+{central.url}", "prefix": "barn/"})
        reply = await eventually(
            partial(node.call, "GET", "/v1/outputs/central"), lambda reply: not reply.json["status"]["lag"]
        )
        status = reply.json["status"]
        assert status["parked"] == 3
        assert all("lost to damage" in each["reason"] for each in status["refusals"])
        copies = (await central.call("GET", "/v1/events")).json["events"]
    assert [each.get("metadata") == {"lost": True} for each in copies] == [*MARKS, True, False]
    assert not any(each.get("lost") for each in copies)


@pytest.mark.slow
async def test_tables_show_the_gaps(tmp_path: Path) -> None:
    def rows(text: str) -> list[dict[str, str]]:
        return [*csv.DictReader(text.splitlines())]

    planned = [("s", NewEvent("t", {"n": 1, "$lost": True})), ("s", None), ("gone", None), ("whole", ONE)]
    async with running_node(await with_gaps(tmp_path / "data", planned)) as node:
        for selection, counts in (
            ("stream=s", ["1"]),
            ("stream=gone", ["1"]),
            ("stream_pattern=s*", ["1"]),
            ("stream=whole", [None]),
        ):
            series = await node.call("GET", f"/v1/series?field=n&format=csv&{selection}")
            assert [row.get("lost") for row in rows(series.body.decode())] == counts
        table = (await command("read", "s", "--csv", "--url", node.url)).stdout
        assert [(row["$lost"], row["data.$lost"]) for row in rows(table)] == [("", "true"), ("true", "")]
        file = tmp_path / "s.csv"
        await asyncio.to_thread(file.write_text, table)
        appended = await command(
            "append", "copy", "t", "--file", str(file), "--time-column", "time", "--url", node.url
        )
        assert "marks lost events" in appended.stderr
        marked = await node.call("GET", "/v1/series?field=n&format=csv&stream=s&bom=true")
        assert marked.body.startswith(b"\xef\xbb\xbfstream_id,")


@pytest.mark.slow
async def test_a_parquet_file_shows_the_gaps(data_dir: Path, tmp_path: Path) -> None:
    import pyarrow.parquet as pq

    file = tmp_path / "s.parquet"
    async with running_node(data_dir) as node:
        exported = await command("export", str(file), "--double-column", "n", "--url", node.url)
    assert "the column $lost marks them" in exported.stderr
    table = await asyncio.to_thread(pq.read_table, file)
    assert table["$lost"].to_pylist() == [*MARKS, False, False]
    assert table["n"].to_pylist() == [*(None if lost else 1 for lost in MARKS), 1, None]


async def test_the_eventsourcing_library_gets_an_error_at_a_gap_of_its_own(tmp_path: Path) -> None:
    layout = Layout("app")
    stored = [StoredEvent("x", version, "topic", b"{}") for version in range(1, 5)]
    first, second = map(layout.new_event, stored[:2])
    await with_gaps(
        tmp_path,
        [("app:x", first), ("other", None), ("app:x", second), ("app:x", None), ("app@tracking:up", None)],
    )

    def use() -> None:
        datastore = Datastore(Environment("app", {"SHOAL_DATA_DIR": str(tmp_path)}))
        try:
            recorder = ShoalProcessRecorder(datastore, "app")
            assert recorder.select_events("x", lte=2) == stored[:2]
            with pytest.raises(DataError, match="version 2 of stream 'app:x' was lost"):
                recorder.select_events("x")
            with pytest.raises(DataError, match="up to position 3, and then after 4"):
                recorder.select_notifications(1, 10, topics=["topic"])
            assert [each.id for each in recorder.select_notifications(1, 10, stop=3)] == [1, 3]
            with pytest.raises(DataError, match="last tracking record"):
                recorder.max_tracking_id("up")
            dcb = ShoalDCBRecorder(datastore, "app")
            dcb.append([DCBEvent("t", b"{}", [])], DCBAppendCondition(DCBQuery(), dcb.read().head))
            assert recorder.select_events("x", gt=3) == []  # as after a snapshot of the lost version
            recorder.insert_events(stored[3:])
            assert recorder.select_events("x", gt=3) == stored[3:]
        finally:
            datastore.close()

    await asyncio.to_thread(use)
