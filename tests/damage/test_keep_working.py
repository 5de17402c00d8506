"""A node that cannot repair its database keeps working where that is safe, and otherwise names `shoal salvage`.

Known damage fails only what needs the damaged part, or stops the node; it is reported until it is repaired.
"""

from __future__ import annotations

import asyncio
import json
import re
from bisect import bisect
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, IncompleteRead
from io import BytesIO
from itertools import accumulate
from pathlib import Path

import aiohttp
import apsw
import pytest
from click.testing import CliRunner

import shoal
from shoal.errors import DatabaseCorrupt, DiskFull, JournalCorrupt, StreamNotFound
from shoal.model.series.series import Fields, SeriesQuery
from shoal.node.node import Node
from shoal.storage.engine import engine
from shoal.storage.engine.damage import DAMAGE, KEPT, Damage, with_damage
from shoal.store import retention
from shoal.store.common.ports import Scope
from shoal.store.transfer.export_file import DamagedFile, Reader
from shoal.store.transfer.exporting import Export
from shoal.types import ANY_VERSION, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite
from shoal_host.group import main
from tests.support.fixtures.alarms import hurry, set_alarm, shown
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, events, inline_dependencies, opened, segments, small
from tests.support.waiting import eventually

PAGE = 4096
SALVAGE = "shoal salvage --data-dir .* --to .*-salvaged"
EVENTS = 600
"""The streams `a` and `b` take turns with 100 events each, and the event at position n has the number n."""
HIT = 250
LARGE = 420


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop):
    """Allows blocking calls, because these tests damage files, and most nodes run in one thread."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


def event(n: int) -> NewEvent:
    data = {"n": n, "mark": f"<{n}>", "pad": "x" * (6_000 if n == LARGE else 200), "end": f"[{n}]"}
    return NewEvent(f"t{n % 2}", data, event_id=f"id-{n}", tags=[f"only-{n}"] if n in (HIT, LARGE) else None)


async def fill(directory: Path) -> None:
    async with opened(small(directory)) as node:
        store = node.store("main")
        for turn in range(EVENTS // 100):
            batch = [event(turn * 100 + n) for n in range(1, 101)]
            await store.streams.append("ab"[turn % 2], ANY_VERSION, batch)
        await store.snapshots.save("a", 5, {"n": 1})
        while node._journal.first_index == 1:
            await commit(node)


@pytest.fixture
def large(monkeypatch) -> None:
    """Treats the file as too large to be checked at the start."""
    monkeypatch.setattr(engine, "CHECKED_BYTES", 0)


def database(directory: Path) -> Path:
    return next((directory / "db" / "g1").glob("main-*.db"))


def write_page(directory: Path, number: int, content: bytes = bytes(PAGE)) -> None:
    with database(directory).open("r+b") as file:
        file.seek((number - 1) * PAGE)
        file.write(content)


def zero_page_with(directory: Path, text: str) -> range:
    """Zero the page that holds `text`, and return the positions of the events that begin on it."""
    content = database(directory).read_bytes()
    number = content.rindex(text.encode()) // PAGE
    held = [n for n in range(1, EVENTS + 1) if f"<{n}>".encode() in content[number * PAGE :][:PAGE]]
    write_page(directory, number + 1)
    return range(min(held, default=0), max(held, default=-1) + 1)


def leaves(directory: Path, tree: str) -> list[int]:
    with closing(apsw.Connection(str(database(directory)))) as connection:
        sql = "SELECT pageno FROM dbstat WHERE name = ? AND pagetype = 'leaf' ORDER BY path"
        return [number for (number,) in connection.execute(sql, (tree,))]


def change(directory: Path, sql: str) -> None:
    with closing(apsw.Connection(str(database(directory)))) as connection:
        connection.execute(sql)


def node_on(directory: Path):
    return opened(small(directory), inline_dependencies())


async def failure(call) -> DatabaseCorrupt:
    with pytest.raises(DatabaseCorrupt, match=SALVAGE) as raised:
        await call
    return raised.value


def span(error: DatabaseCorrupt, noun: str) -> range:
    return range(error.facts[f"first_{noun}"], error.facts[f"last_{noun}"] + 1)


# -- reads and appends ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("checked_bytes", [0, engine.CHECKED_BYTES])
async def test_a_read_names_the_lost_part_and_all_else_works_also_after_a_restart(
    data, monkeypatch, checked_bytes
):
    monkeypatch.setattr(engine, "CHECKED_BYTES", checked_bytes)
    lost = zero_page_with(data, f"<{HIT}>")
    versions = range(lost.start - 101, lost.stop - 101)
    for turn in range(2):
        async with node_on(data) as node:
            assert bool(node.info()["damage"]) == bool(turn or checked_bytes)
            streams = node.store("main").streams
            for direction in ("forward", "backward"):
                assert (
                    span(await failure(streams.read_all(count=None, direction=direction)), "position") == lost
                )
            error = await failure(streams.read("a", 0, None))
            assert span(error, "version") == versions
            assert f"versions {versions[0]} to {versions[-1]} of stream 'a' cannot be read" in str(error)
            assert len(await streams.read("a", 0, versions.start)) == versions.start
            assert len(await streams.read_all(count=lost.start - 1)) == lost.start - 1
            await streams.append("a", 299 + turn, events(1))
            await commit(node)
            assert len(await streams.read("a", versions.stop, None)) == 301 + turn - versions.stop
            assert len(await streams.read("b", 0, None)) == 300
            assert f"positions {lost[0]} to {lost[-1]} cannot be read" in node.info()["damage"][0]
            assert not node.failed.done()


async def test_only_the_appends_that_need_the_damaged_part_are_refused(data, large):
    zero_page_with(data, f"<{HIT}>")
    unless_hit = Condition(Query([QueryItem(tags=[f"only-{HIT}"])]), 0)
    for turn in range(2):
        async with node_on(data) as node:
            store = node.store("main")
            before, retry, after = await asyncio.gather(
                *(
                    store.streams.append("a", ANY_VERSION, each)
                    for each in (events(1), [event(HIT)], events(1))
                ),
                return_exceptions=True,
            )
            assert isinstance(retry, DatabaseCorrupt)
            assert retry.outcome == "not-applied"
            assert (before.version, after.version) == (300 + 2 * turn, 301 + 2 * turn)
            await failure(store.streams.append_many([StreamWrite("c", ANY_VERSION, events(1))], unless_hit))
            assert store.head == EVENTS + 2 + 2 * turn


async def test_a_read_that_caches_a_head_notices_the_damage_that_an_append_would_meet(data, large):
    async with node_on(data) as node:
        await node.store("main").streams.append("c", ANY_VERSION, events(1_000))
        await node.store("main").streams.append("d", ANY_VERSION, events(1_000))
    with closing(apsw.Connection(str(database(data)))) as connection:
        sql = "SELECT ncell FROM dbstat WHERE name = 'event_by_stream' AND pagetype = 'leaf' ORDER BY path"
        ends = [*accumulate(cells + 1 for (cells,) in connection.execute(sql))]
    write_page(data, leaves(data, "event_by_stream")[bisect(ends, EVENTS + 1_000)])  # the end of `c`
    async with node_on(data) as node:
        streams = node.store("main").streams
        assert not node.info()["damage"]
        assert len(await streams.read("c", 0, 10)) == 10
        assert node.info()["damage"]
        await failure(streams.append("c", 999, events(1)))
        await streams.append("d", 999, events(1))
        await commit(node)
        assert not node.failed.done()


async def test_an_append_is_refused_if_its_place_in_the_index_is_damaged(data):
    async with node_on(data) as node:
        await node.store("main").streams.append("c", ANY_VERSION, events(1_000))
    with closing(apsw.Connection(str(database(data)))) as connection:
        sql = "SELECT ncell FROM dbstat WHERE name = 'event_by_stream' AND pagetype = 'leaf' ORDER BY path LIMIT 1"
        assert connection.execute(sql).get > 300  # so the end of `a` is on the first leaf
    write_page(data, leaves(data, "event_by_stream")[0])
    async with node_on(data) as node:
        streams = node.store("main").streams
        await failure(streams.read("a"))  # puts the head into memory
        await failure(streams.append("a", ANY_VERSION, events(1)))
        await streams.append("c", ANY_VERSION, events(1))
        await commit(node)
        assert not node.failed.done()


async def test_a_page_that_the_disk_cannot_read_is_damage_too(data):
    offset = database(data).read_bytes().rindex(f"<{HIT}>".encode()) // PAGE * PAGE

    class WornFile(apsw.VFSFile):
        def xRead(self, amount, at):  # noqa: N802 - the name that apsw calls
            if (amount, at) == (PAGE, offset):
                error = apsw.IOError("disk I/O error")
                error.extendedresult = apsw.SQLITE_IOERR_READ
                raise error
            return super().xRead(amount, at)

    class WornDisk(apsw.VFS):
        def xOpen(self, name, flags):  # noqa: N802 - the name that apsw calls
            return WornFile("", name, flags)

    disk, dependencies = WornDisk("worn", ""), inline_dependencies()
    dependencies.vfs = "worn"
    async with opened(small(data), dependencies) as node:
        streams = node.store("main").streams
        assert HIT in span(await failure(streams.read_all(count=None)), "position")
        await streams.append("a", ANY_VERSION, events(1))
    disk.unregister()


async def test_a_zeroed_last_page_of_a_large_event_is_not_served(data):
    zero_page_with(data, f"[{LARGE}]")
    async with node_on(data) as node:
        streams = node.store("main").streams
        await failure(streams.append("a", ANY_VERSION, [event(LARGE)]))
        assert span(await failure(streams.read_all(count=None)), "position") == range(LARGE, LARGE + 1)


async def test_a_failed_read_on_the_writers_connection_does_not_spoil_its_transaction(data, large):
    zero_page_with(data, f"<{HIT}>")
    async with node_on(data) as node:
        store = node.store("main")
        await store.streams.append("b", ANY_VERSION, events(3))
        await failure(store._context.read_applied(store._context.queries.events_at, [HIT], 1_000))
    async with node_on(data) as node:
        assert len(await node.store("main").streams.read("b", 0, None)) == 303


async def test_a_delete_that_meets_damage_takes_effect_and_leaves_the_rows(data, large):
    zero_page_with(data, f"<{HIT}>")
    for turn in range(2):
        async with node_on(data) as node:
            streams = node.store("main").streams
            await streams.append("b", ANY_VERSION, events(1))
            if not turn:
                await streams.delete("a")
            await commit(node)
            with pytest.raises(StreamNotFound):
                await streams.read("a")
            assert len(await streams.read("b", 0, None)) == 301 + turn
            assert node.info()["damage"]
            assert not node.failed.done()
    assert b"<1>" in database(data).read_bytes()


async def test_the_journal_is_kept_while_the_database_is_damaged(data):
    zero_page_with(data, f"<{HIT}>")
    async with node_on(data) as node:
        first = segments(data / "journal")[0]
        for _ in range(4):
            await node.store("main").streams.append("b", ANY_VERSION, events(5, size=8_000))
            await commit(node)
        assert len(segments(data / "journal")) > 2
        assert first.exists()


async def test_a_damaged_node_says_that_it_frees_no_space(data):
    zero_page_with(data, f"<{HIT}>")
    async with node_on(data) as node:
        assert "frees no disk space" in node.info()["damage"][0]
        node._refuse_appends(DiskFull("the disk is full"))
        with pytest.raises(DiskFull, match=r"frees no space.*shoal salvage"):
            await node.store("main").streams.append("b", ANY_VERSION, events(1))


@pytest.mark.parametrize("in_snapshot", [False, True])
async def test_retention_passes_over_a_damaged_stream(data, in_snapshot):
    zero_page_with(data, f"<{HIT}>")
    async with node_on(data) as node:
        store = node.store("main")
        if in_snapshot:
            node.report_damage(Damage("main", "altered", "its digest differs", snapshot=("a", 5)))
        else:
            await store.snapshots.delete("a")
        await store._context.submit(
            retention.retention_command("main", retention.RetentionPolicy("all", "*", None, 10, None)),
            "all",
            0,
        )
        await store.retention.enforce()
        assert len(await store.streams.read("b", allow_removed=True)) == 10


async def test_dropping_the_damaged_store_ends_the_problem(data):
    zero_page_with(data, f"<{HIT}>")
    async with node_on(data) as node:
        await node.drop_store("main")
        await node.create_store("main")
        await commit(node)
    async with node_on(data) as node:
        assert node.info()["damage"] == []


# -- altered events ------------------------------------------------------------------------------------


@pytest.mark.parametrize("column", ["data = CAST('{\"n\":0}' AS BLOB)", "epoch_us = 5"])
async def test_every_read_refuses_an_event_that_was_reported_as_altered(data, column):
    change(data, f"UPDATE event SET {column} WHERE position = {HIT}")
    async with node_on(data) as node:
        node.report_damage(Damage("main", "altered", "its hash differs", (HIT, HIT)))
        node.report_damage(Damage("main", "altered", "its digest differs", snapshot=("a", 5)))
    async with node_on(data) as node:
        store = node.store("main")
        assert span(await failure(store.streams.read("a", 0, None)), "version") == range(149, 150)
        assert span(await failure(store.streams.read_all(count=None)), "position") == range(HIT, HIT + 1)
        await failure(store.streams.read_all(count=None, since="2000-01-01T00:00:00Z"))
        await failure(store.streams.read("a", 0, None, since="2000-01-01T00:00:00Z"))
        await failure(store.streams.append("a", ANY_VERSION, [event(HIT)]))
        await failure(store.snapshots.list("a"))
        await store.snapshots.delete("a")
        await failure(store.aggregate("a"))
        await failure(store.scans.series(SeriesQuery("t0", None, Fields(("n",)), None, None, 10), Scope()))
        assert await store.streams.read_all(since="2100-01-01T00:00:00Z") == []
        assert len(await store.streams.read("a", 0, 149)) == 149
        assert len(await store.streams.read("a", 150, None)) == 150
        assert (await store.aggregate("b")).version == 299


async def test_a_young_store_stops_at_an_altered_event_and_is_rebuilt(tmp_path):
    async with node_on(tmp_path) as node:
        await node.store("main").streams.append("a", ANY_VERSION, [event(1)])
    change(tmp_path, "UPDATE event SET data = CAST('0' AS BLOB)")
    async with node_on(tmp_path) as node:
        node.report_damage(Damage("main", "altered", "its hash differs", (1, 1)))
        assert "Restart the node" in str(node.failed.exception())
    async with node_on(tmp_path) as node:
        assert (await node.store("main").streams.read("a"))[0].data["n"] == 1
        assert node.info()["damage"] == []


def test_more_altered_events_than_can_be_remembered_make_the_store_unusable():
    known = tuple(Damage("main", "altered", "", (n, n)) for n in range(KEPT))
    assert with_damage(known, known[5]) == known
    assert with_damage(known, Damage("main", "altered", "", (KEPT, KEPT)))[KEPT].kind == "misleading"


# -- where it is not safe ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE stream SET version = 100 WHERE name = 'a'",
        f"DELETE FROM event WHERE position = {HIT}",
    ],
)
async def test_damage_that_could_mislead_stops_the_node_for_good(data, sql):
    change(data, sql)
    async with node_on(data) as node:
        await failure(node.store("main").streams.read("a", 0, None))
        await failure(node.failed)
    await failure(Node.open(small(data), dependencies=inline_dependencies()))


@pytest.mark.parametrize("read", [None, "read", "get_version"])
async def test_a_stale_head_gives_no_version_twice(data, large, read):
    (number,) = leaves(data, "stream")
    stale = database(data).read_bytes()[(number - 1) * PAGE :][:PAGE]
    async with node_on(data) as node:
        await node.store("main").streams.append("a", ANY_VERSION, events(1))
    write_page(data, number, stale)
    async with node_on(data) as node:
        streams = node.store("main").streams
        if read is not None:
            await failure(getattr(streams, read)("a"))
        (outcome,) = await asyncio.gather(streams.append("a", ANY_VERSION, events(1)), return_exceptions=True)
        assert isinstance(outcome, Exception)
        await failure(node.failed)


async def test_a_stream_that_is_missing_from_the_index_of_names_prevents_the_start(data, large):
    (number,) = leaves(data, "sqlite_autoindex_stream_1")
    stale = database(data).read_bytes()[(number - 1) * PAGE :][:PAGE]
    async with node_on(data) as node:
        await node.store("main").streams.append("c", ANY_VERSION, events(1))
    write_page(data, number, stale)
    await failure(Node.open(small(data), dependencies=inline_dependencies()))


@pytest.mark.slow
async def test_a_stale_index_of_ids_stores_no_retry_twice(data, large, tmp_path):
    number = leaves(data, "event_by_id")[0]
    stale = database(data).read_bytes()[(number - 1) * PAGE :][:PAGE]
    async with node_on(data) as node:
        await node.store("main").streams.append("a", ANY_VERSION, [event(0)])
    write_page(data, number, stale)
    error = await failure(Node.open(small(data), dependencies=inline_dependencies()))
    assert "index of ids" in str(error)
    arguments = ["salvage", "--data-dir", str(data), "--to", str(tmp_path / "new")]
    await asyncio.to_thread(CliRunner().invoke, main, arguments)
    async with node_on(tmp_path / "new") as node:
        assert (await node.store("main").streams.append("a", ANY_VERSION, [event(0)])).version == 300


async def test_an_altered_id_is_not_taken_for_a_stale_index(data, large):
    content = database(data).read_bytes()
    at = content.rindex(f"id-{HIT}".encode(), 0, content.rindex(f"<{HIT}>".encode()))
    database(data).write_bytes(content[:at] + b"x" + content[at + 1 :])
    async with node_on(data) as node:
        await node.store("main").streams.append("a", ANY_VERSION, events(1))


@pytest.mark.parametrize("tree", ["event", "event_by_id", "meta"])
async def test_damage_where_every_append_writes_prevents_the_start(data, large, tree):
    write_page(data, leaves(data, tree)[-1])
    await failure(Node.open(small(data), dependencies=inline_dependencies()))


@pytest.mark.slow
async def test_an_event_that_cannot_be_written_is_saved_by_the_advised_command(data, large, tmp_path):
    write_page(data, leaves(data, "sqlite_autoindex_type_1")[0])
    async with node_on(data) as node:
        await node.store("main").streams.append("c", ANY_VERSION, events(1))
        await commit(node)
        await failure(node.failed)
    await failure(Node.open(small(data), dependencies=inline_dependencies()))
    arguments = ["salvage", "--data-dir", str(data), "--to", str(tmp_path / "new")]
    assert (await asyncio.to_thread(CliRunner().invoke, main, arguments)).exit_code == 0
    async with node_on(tmp_path / "new") as node:
        assert len(await node.store("main").streams.read("c")) == 1
        assert node.info()["damage"] == []


async def test_an_unreadable_list_of_damage_prevents_the_start(data):
    (data / "db" / "g1" / DAMAGE).write_bytes(bytes(50))
    await failure(Node.open(small(data), dependencies=inline_dependencies()))


async def test_a_damaged_journal_names_salvage(data):
    with segments(data / "journal")[-1].open("r+b") as file:
        file.write(bytes(PAGE))
    with pytest.raises(JournalCorrupt, match=SALVAGE):
        await Node.open(small(data), dependencies=inline_dependencies())


# -- consumers, outputs and reports --------------------------------------------------------------------


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "selector", "options", "wanted"),
    [
        ("all", None, {}, lambda n: True),
        ("all", None, {"ordered": True, "strategy": "by_stream", "max_in_flight": 7}, lambda n: True),
        ("stream", "a", {}, lambda n: (n - 1) // 100 % 2 == 0),
        ("event_type", "t0", {}, lambda n: n % 2 == 0),
    ],
)
@pytest.mark.parametrize("altered", [False, True])
async def test_a_consumer_gets_all_before_the_damage_and_then_the_error(
    data, kind, selector, options, wanted, altered
):
    first = HIT if altered else zero_page_with(data, f"<{HIT}>").start
    async with node_on(data) as node:
        if altered:
            node.report_damage(Damage("main", "altered", "its hash differs", (HIT, HIT)))
        subscriptions, got = node.store("main").subscriptions, []

        async def consume() -> None:
            async with subscriptions.subscribe(
                kind, selector, "s", options, start_from="beginning"
            ) as consumer:
                async for each in consumer:
                    got.append(each.position)
                    await consumer.ack(each)

        await failure(consume())
        assert sorted(got) == [*filter(wanted, range(1, first))]
        stats = await subscriptions.stats("s")
        assert got[-1] <= stats.checkpoint < HIT
        assert stats.lag > 0


async def test_an_event_before_the_damage_is_still_delivered_again(data):
    first = zero_page_with(data, f"<{HIT}>").start
    async with node_on(data) as node:
        subscriptions = node.store("main").subscriptions
        await subscriptions.create("all", None, "s", start_from=first - 2)
        assert [each.position for each in await subscriptions.pull("s")] == [first - 1]
        await subscriptions.leave("s", "default")
        assert [each.position for each in await subscriptions.pull("s")] == [first - 1]
        await failure(subscriptions.pull("s"))


@pytest.mark.parametrize(
    ("selection", "stream_id"),
    [(EventFilter(), None), (EventFilter(types=("t0", "t1")), None), (EventFilter(), "a")],
)
async def test_a_tail_gets_all_before_the_damage_and_then_the_error(data, selection, stream_id):
    lost, got = zero_page_with(data, f"<{HIT}>"), []
    async with node_on(data) as node:

        async def follow() -> None:
            async for each in node.store("main").streams.tail(selection, 0, stream_id):
                got.append(each.position)  # noqa: PERF401 - the loop ends with an error

        await failure(follow())
    assert got == [n for n in range(1, lost.start) if stream_id is None or not 100 < n <= 200]


@pytest.mark.slow
async def test_health_an_alarm_and_an_output_report_the_damage(data, tmp_path, large, monkeypatch):
    lost = zero_page_with(data, f"<{HIT}>")
    hurry(monkeypatch)
    async with running_node(data) as node, running_node(tmp_path / "central") as central:
        await set_alarm(node, "card", {"kind": "disk", "above": 99.9})
        output = {"url": f"shoal+{central.url}", "prefix": "barn/"}
        assert (await node.call("PUT", "/v1/outputs/central", output)).status < 300
        status = {"state": ""}
        reply = await eventually(
            partial(node.call, "GET", "/v1/outputs/central"),
            lambda reply: reply.json["status"]["state"] == "failing",
        )
        status = reply.json["status"]
        assert f"positions {lost[0]} to {lost[-1]} cannot be read" in status["last_error"]
        copied = (await central.call("GET", "/v1/events?limit=1000")).json["events"]
        assert [each["data"]["n"] for each in copied] == [*range(1, lost.start)]
        assert "shoal salvage" in (await shown(node, "card", "firing"))[0]["message"]
        health = (await node.call("GET", "/v1/health")).json
        assert health["level"] == "critical"
        assert "shoal salvage" in health["problems"][0]
        read = await node.call("GET", "/v1/streams/a?limit=1000")
        assert (read.code, read.json["first_position"]) == ("database-corrupt", lost.start)
        assert (await node.call("GET", "/readyz")).status == 200
        doctor = await asyncio.to_thread(CliRunner().invoke, main, ["doctor", "--url", node.url])
        assert doctor.exit_code != 0
        assert re.search("FAILS.*is damaged", doctor.output)
        assert (await node.call("GET", "/v1/backup")).code == "database-corrupt"


@pytest.mark.slow
async def test_a_backup_reports_the_damage_that_it_meets_and_a_live_response_ends_with_it(data, large):
    lost = zero_page_with(data, f"<{HIT}>")
    async with running_node(data) as node:
        with pytest.raises(aiohttp.ClientPayloadError):
            await node.call("GET", "/v1/backup")
        assert (
            f"positions {lost[0]} to {lost[-1]}" in (await node.call("GET", "/v1/health")).json["problems"][0]
        )
        live = await node.call("GET", "/v1/events?after=0", headers={"Accept": "text/event-stream"})
        assert b"database-corrupt" in live.body.partition(b"event: end\n")[2]
        async with shoal.connect(node.url) as store:
            got = []

            async def follow() -> None:
                async for each in store.streams.tail(EventFilter(), 0):
                    got.append(each.position)  # noqa: PERF401 - the loop ends with an error

            await failure(follow())
            assert got == [*range(1, lost.start)]


def broken_download(url: str, path: str, accept: str = "*/*") -> bytes:
    """Return what arrives of a response that must break off."""
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=30)) as connection:
        connection.request("GET", path, headers={"Accept": accept})
        with pytest.raises(IncompleteRead) as broken:
            connection.getresponse().read()
    return broken.value.partial


@pytest.mark.parametrize("path", ["/v1/backup", "/v1/export", "/v1/streams/a?limit=1000"])
async def test_the_last_line_of_a_download_names_the_damage(data, large, monkeypatch, path):
    monkeypatch.setattr("shoal.http.formats.ndjson._PAGE", 10)
    lost = zero_page_with(data, f"<{HIT}>")
    async with running_node(data) as node:
        accept = "application/x-ndjson" if "streams" in path else "*/*"
        body = await asyncio.to_thread(broken_download, node.url, path, accept)
    detail = json.loads(body.splitlines()[-1])["error"]["detail"]
    assert re.search(SALVAGE, detail)
    assert (
        f"versions {lost[0] - 101} to" in detail
        if "streams" in path
        else f"{lost[0]} to {lost[-1]}" in detail
    )


@pytest.mark.parametrize("suffix", ["jsonl", "jsonl.zst"])
async def test_an_export_that_met_damage_says_so_when_it_is_read(data, large, suffix):
    zero_page_with(data, f"<{HIT}>")
    async with running_node(data) as node:
        body = await asyncio.to_thread(broken_download, node.url, f"/v1/export?format={suffix}")
    with pytest.raises(DamagedFile, match="shoal salvage"):
        list(Reader(BytesIO(body)))


@pytest.mark.parametrize(
    ("command", "name"), [("backup", "b.shoal"), ("export", "e.jsonl"), ("export", "e.csv")]
)
async def test_the_first_command_that_meets_damage_names_it(data, large, tmp_path, command, name):
    lost = zero_page_with(data, f"<{HIT}>")
    async with running_node(data) as node:
        arguments = [command, str(tmp_path / name), "--url", node.url]
        result = await asyncio.to_thread(CliRunner().invoke, main, arguments)
    assert result.exit_code == 7
    assert re.search(f"positions {lost[0]} to {lost[-1]} cannot be read.*{SALVAGE}", result.stderr)
    assert not (tmp_path / name).exists()


@pytest.mark.parametrize("altered", ["head", "snapshot"])
async def test_an_export_does_not_begin_a_stream_with_something_altered(data, large, altered):
    async with node_on(data) as node:
        await node.store("main").streams.scavenge("a", before_version=6)
    if altered == "head":
        change(data, "UPDATE stream SET version = 298 WHERE name = 'a'")
    async with node_on(data) as node:
        if altered == "snapshot":
            node.report_damage(Damage("main", "altered", "", snapshot=("a", 5)))
        export = Export(node.store("main"), EventFilter())
        await export.start()
        await failure(anext(export.pages()))
