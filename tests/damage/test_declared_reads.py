"""No query serves an event that is known to be altered, and such an event hides no other sensor."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from uuid import UUID

import apsw
import pytest

from shoal.errors import DatabaseCorrupt
from shoal.model.delivery.selectors import Selector
from shoal.model.machine.commands import Definition
from shoal.model.machine.removed_positions import NOTHING_REMOVED
from shoal.model.series.series import Fields, SeriesQuery
from shoal.model.time.timestamps import ALWAYS
from shoal.sensors.latest import query as latest_query
from shoal.sensors.latest.fields import Wanted
from shoal.sensors.latest.reading import latest_values
from shoal.storage.engine.damage import Damage
from shoal.storage.engine.damaged_reads import read_checked
from shoal.storage.queries import queries
from shoal.storage.queries.growth import large_streams, sample_events
from shoal.storage.series import series_chunks
from shoal.store.common.beginnings import FirstEvent
from shoal.store.common.ports import Bounds, NearLimit, Queries, Relation, ScanView, Scope, StreamSearch
from shoal.types import ANY_VERSION, EventFilter, NewEvent, Query, QueryItem, RetentionPolicy
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, inline_dependencies, opened, small

EVENTS = 300
"""The length of the stream `tank`, whose last event is at this position too. The stream `well` follows."""
ID = UUID(int=7)
START_US = 1_600_000_000_000_000
VIEW = ScanView(Scope(), 2 * EVENTS, {}, [])
BOUNDS = Bounds(1, 2 * EVENTS, "forward", 1_000, 10**7)
LITRES = SeriesQuery(None, "tank", Fields(("litres",)), None, None, 1)
ALTERED = Damage("main", "altered", "its hash differs", (EVENTS, EVENTS))
SELECTOR = Selector(bool, None, EventFilter(), None, ())
FLIP = "UPDATE event SET data = CAST(replace(CAST(data AS TEXT), '1234.5', '{}') AS BLOB)"


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop):
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


async def fill(directory: Path) -> None:
    async with opened(small(directory)) as node:
        store = node.store("main")
        usual = [
            NewEvent(
                "t", {"litres": n, "pad": f"<{n}>" + "x" * 200}, occurred_at=START_US + n if n < 150 else None
            )
            for n in range(EVENTS)
        ]
        last = NewEvent("t", {"litres": 1234.5}, metadata={"correlation_id": "c"}, event_id=str(ID))
        await store.streams.append("tank", ANY_VERSION, [*usual[:-1], last])
        await store.streams.append(
            "well", ANY_VERSION, [NewEvent("u", {"litres": 5, "pad": "y" * 200})] * len(usual)
        )
        await store.snapshots.save("tank", 5, {"litres": 1})
        await store.subscriptions.create("all", None, "s", start_from=len(usual) - 1)
        async with store.subscriptions.subscribe("all", None, "s") as consumer:
            await consumer.nack(await anext(aiter(consumer)), action="park")
        while node._journal.first_index == 1:
            await commit(node)


def database(directory: Path) -> Path:
    return next((directory / "db" / "g1").glob("main-*.db"))


def change(directory: Path, sql: str) -> None:
    with closing(apsw.Connection(str(database(directory)))) as connection:
        connection.execute(sql)


@pytest.fixture
def connection(data) -> Iterator[apsw.Connection]:
    with closing(apsw.Connection(str(database(data)))) as found:
        yield found


# -- every query ---------------------------------------------------------------------------------------

ARGUMENTS = {
    "stream_id": "tank", "stream_ids": ["tank"], "names": ["tank"], "event_id": ID.bytes, "event_ids": [ID.bytes],
    "wanted": {ID.bytes[:6]: ["tank"]}, "low": 0, "high": EVENTS - 1, "last": EVENTS, "end": EVENTS, "through": EVENTS,
    "position": EVENTS, "positions": [EVENTS], "bounds": BOUNDS, "span": ALWAYS, "view": VIEW, "query": LITRES,
    "selection": EventFilter(), "selector": SELECTOR, "relation": Relation("correlation_id", "c"),
    "search": StreamSearch(), "name": "s", "after": 0, "count": 10, "max_bytes": 10**7, "before_version": 0,
    "prefix": "", "patterns": (), "without": [], "hidden": {}, "pending": {}, "indexes": {},
    "wanted_of": {"tank": Wanted("tank")},
    "policy": RetentionPolicy("all", "*", max_count=1), "pattern": "*", "before_us": START_US + 100,
    "stream_pattern": "*", "removed": NOTHING_REMOVED, "definition": Definition("stream", b'"tank"', "beginning"),
    "afters": {"tank": 0},
    "ignored": [], "numbers": [1], "most": 10, "near": NearLimit(1, "tank", 0, EVENTS - 1, True, True),
    "firsts": [FirstEvent("tank", 1, EVENTS)], "last_name": "", "selects": bool, "or_deleted": True,
}  # fmt: skip
"""By the name of a parameter, the argument that leads a query to the altered event. Other parameters get None."""
REFUSING = {
    "stored_ids", "ids_beginning", "stream_rows", "joined_payloads", "stream_rows_within", "removable", "event_rows",
    "related_rows", "causation_lookups", "series", "events_of_id", "snapshots", "covering_snapshot", "parked_rows",
    "events_at", "head_and_rows",
}  # fmt: skip


QUERIES = {name: getattr(queries, name) for name in vars(Queries) if not name.startswith("_")}
QUERIES["latest"] = latest_query.latest


@pytest.mark.parametrize("name", QUERIES)
def test_every_query_refuses_an_altered_event_or_works_without_it(connection, name):
    parameters = [*inspect.signature(getattr(Queries, name, QUERIES[name])).parameters]
    parameters = parameters[parameters.index("connection") + 1 :]

    def ask(connection):
        found = QUERIES[name](connection, *map(ARGUMENTS.get, parameters))
        if name == "causation_lookups":
            return found.placeholders(1, EVENTS, 1), [*found.related("correlation_id", "c", 1, EVENTS)]
        return [*found] if isinstance(found, Iterator) else found

    connection.execute(FLIP.format("9234.5"))
    elsewhere = Damage("main", "altered", "", snapshot=("well", 1))
    assert read_checked(connection, ask, (), [elsewhere]) == ask(connection)
    known = [ALTERED, Damage("main", "altered", "", snapshot=("tank", 5))]
    if name in REFUSING:
        with pytest.raises(DatabaseCorrupt, match="is not what was stored"):
            read_checked(connection, ask, (), known)
    else:
        assert "9234.5" not in repr(read_checked(connection, ask, (), known))


def test_a_query_that_declares_nothing_is_refused_only_while_something_is_altered(connection):
    def forgotten(connection):
        queries.head(connection, "tank")
        return connection.execute("SELECT hex(data) FROM event WHERE position = ?", (EVENTS,)).get

    with pytest.raises(DatabaseCorrupt, match="does not declare"):
        read_checked(connection, forgotten, (), [ALTERED])
    assert read_checked(connection, forgotten, (), [])


def test_the_forecast_still_gets_its_samples(connection):
    assert read_checked(connection, sample_events, ([[1]],), [ALTERED])[0][0].stream_id == "tank"
    assert read_checked(connection, large_streams, ([(0, 0)],), [ALTERED]) == []


@pytest.mark.parametrize(
    ("query", "arguments"),
    [
        (queries.event_rows, (EventFilter(types=("u",)), BOUNDS)),
        (queries.first_match, (Query((QueryItem(types=("u",)),)), 1, 2 * EVENTS)),
    ],
)
def test_a_search_passes_over_an_altered_event_only_if_the_indexes_agree_with_it(
    connection, query, arguments
):
    assert read_checked(connection, query, arguments, [ALTERED])
    # SQLite leaves an index alone while the schema says that it covers no rows.
    schema = "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = {} WHERE name = 'event_by_type'"
    schema += "; PRAGMA writable_schema = RESET"
    connection.execute(schema.format("sql || ' WHERE 0'"))
    connection.execute("UPDATE event SET type = 99 WHERE position = ?", (EVENTS,))
    connection.execute(schema.format("replace(sql, ' WHERE 0', '')"))
    with pytest.raises(DatabaseCorrupt, match="is not what was stored"):
        read_checked(connection, query, arguments, [ALTERED])


# -- caches, and the other sensors ---------------------------------------------------------------------


async def latest(node) -> list[tuple[list[float], str | None]]:
    found = await latest_values(node.store("main"), ["tank", "well"], Scope())
    return [([field.value for field in each.fields], each.incomplete or None) for each in found]


async def highest(node, query: SeriesQuery = LITRES) -> float:
    (point,) = (await node.store("main").scans.awaited_series(query, Scope())).points.values()
    return point.maximum


@pytest.fixture
def summarised(monkeypatch) -> None:
    monkeypatch.setattr(series_chunks, "DIRECT_EVENTS", 5)
    monkeypatch.setattr("shoal.storage.series.summary_steps.STORED_EVENTS", 5)


async def test_a_value_that_was_cached_before_the_damage_was_known_is_not_served(data, summarised):
    change(data, FLIP.format("9234.5"))
    async with opened(small(data), inline_dependencies()) as node:
        assert ((await latest(node))[0], await highest(node)) == (([9234.5], None), 9234.5)
        node.report_damage(ALTERED)
        assert await latest(node) == [([EVENTS - 2], "damaged"), ([5], None)]
        with pytest.raises(DatabaseCorrupt):
            await highest(node)
        await node.store("main").streams.append("tank", ANY_VERSION, [NewEvent("t", {"litres": 7})])
        assert (await latest(node))[0] == ([7], "damaged")


async def test_an_event_that_is_no_longer_json_spoils_no_other_time(data, summarised):
    change(data, FLIP.format("1}{4.5"))
    async with opened(small(data), inline_dependencies()) as node:
        node.report_damage(ALTERED)
        assert await highest(node, LITRES._replace(until_us=START_US + 100)) == 100
        assert await latest(node) == [([EVENTS - 2], "damaged"), ([5], None)]


async def test_a_stream_without_a_sound_event_is_still_listed(data):
    async with opened(small(data), inline_dependencies()) as node:
        for positions in ((5, 5), (1, EVENTS)):
            node.report_damage(Damage("main", "altered", "", positions))
        assert await latest(node) == [([], "damaged"), ([5], None)]


@pytest.mark.parametrize(("version", "values"), [(100, [1234.5]), (EVENTS - 16, [])])
async def test_an_unreadable_page_hides_no_other_sensor(data, version, values):
    content = bytearray(database(data).read_bytes())
    start = content.rindex(f"<{version}>".encode()) // 4096 * 4096
    content[start : start + 4096] = bytes(4096)
    database(data).write_bytes(content)
    async with opened(small(data), inline_dependencies()) as node:
        assert await latest(node) == [(values, "damaged"), ([5], None)]


@pytest.mark.slow
async def test_the_api_names_the_damaged_sensor_and_serves_the_others(data):
    change(data, FLIP.format("9234.5"))
    async with running_node(data) as node:
        assert not (await node.call("POST", "/v1/verify")).json["ok"]
        streams = (await node.call("GET", "/v1/latest")).json["streams"]
        shown = [(each["fields"][0]["value"], each.get("incomplete")) for each in streams]
        assert shown == [(EVENTS - 2, "damaged"), (5, None)]
        path = "/v1/series?field=litres&stream_pattern="
        for times in ("", "&from=2000-01-01T00:00:00Z&until=2100-01-01T00:00:00Z"):
            page = (await node.call("GET", f"{path}*{times}")).json
            assert ([each["stream_id"] for each in page["series"]], page["damaged"]) == (["well"], ["tank"])
        for refused in ("t*", "*&format=csv"):
            assert (await node.call("GET", path + refused)).code == "database-corrupt"
