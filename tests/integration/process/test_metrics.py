"""Runs known workloads on a real node, and checks the value of every metric in the manual."""

from __future__ import annotations

import asyncio
import re
import sqlite3
import time
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from shoal import telemetry
from shoal.base.jobs import Failures
from shoal.features.connectors.outputs import engine
from shoal.features.connectors.outputs.target import WrongSetup
from shoal.observe.metrics import bytes_written
from shoal.server.supervisor import Supervisor
from tests.support.fakes.output_target import FakeTarget, set_output, until_status
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import TIMEOUT_S, eventually
from tools.manual import DOCS

DOCUMENTED = dict(
    re.findall(
        r"^\| `shoal_(\w+)` \| (counter|gauge|histogram) \|",
        (DOCS / "reference/monitoring.md").read_text(),
        re.MULTILINE,
    )
)

GROWTH = {
    "appends_total:main": 5,  # three single appends, one repetition, and one append to two streams
    "appends_total:other": 1,
    "append_duration_seconds": 6,
    "events_appended_total": 8,
    "event_bytes_total": 8 * len("100"),
    "append_errors_total:wrong-expected-version": 2,
    "append_errors_total:condition-failed": 1,
    "append_errors_total:too-busy": 1,
    "conflicts_total:main": 3,
    "refused_total": 1,
    "reads_total:main": 22,
    "events_read_total:main": 20 * 4 + 2 * 7,
    "read_duration_seconds": 22,
    "snapshots_saved_total:main": 1,
    "snapshots_read_total:main": 2,
    "task_restarts_total:flaky": 1,
    "telemetry_handlers_failed_total": 1,
    "subscription_delivered_total:main:billing": 4,
    "subscription_redeliveries_total:main:billing": 1,
}
"""By how much `use_the_store` raises each series. A histogram stands for its count."""

PROBLEMS = {"problems:damage:critical": 0, "problems:subscription-parked:warning": 1}
GAUGES = {
    "disk_full_in_seconds": float("inf"),
    "head_position:main": 7,
    "stores": 1,
    "journal_segments": 1,
    "appends_waiting": 0,
    "writer_backlog_rows": 0,
    "is_leader": 1,
    "lag_seconds": 0,
    "peers_connected": 0,
    "quorum_margin": 0,
    "subscription_lag:main:billing": 2,
    "subscription_in_flight:main:billing": 1,
    "subscription_parked:main:billing": 1,
}
"""The gauges after `use_the_store`."""

WRITE_GROWTH = {
    "entries_total": 3,
    "commands_total": 4,
    "commit_index": 3,
    "applied_index": 3,
    "journal_syncs_total": 3,
    "journal_sync_duration_seconds": 3,
    "database_commits_total": 1,
    "database_commit_duration_seconds": 1,
    "database_rows_total:*": 4,
    "http_answers_total:201": 2,
    "http_answers_total:200": 3,
}
"""The growth through two appends, two more that share an entry, a verification and a scrape."""

MEASURED = {
    *("term", "journal_bytes_total", "journal_sync_seconds_total", "bytes_written_total"),
    *("database_bytes", "database_free_bytes", "follower_lag_entries"),
    *("input_last_success_timestamp_seconds", "input_events_per_second"),
    *(
        "output_last_success_timestamp_seconds",
        "output_last_error_timestamp_seconds",
        "output_events_per_second",
    ),
}
"""The metrics that the tests compare with a measurement of their own, such as the size of a file."""

CONNECTORS = {
    "input_failing:main:home": 0,
    "input_events_total:main:home": 4,
    "input_skipped_total:main:home": 2,
    "input_lost_total:main:home": 1,
    "input_last_error_timestamp_seconds:main:home": 0,
    "output_failing:main:out": 1,
    "output_events_total:main:out": 3,
    "output_skipped_total:main:out": 0,
    "output_parked:main:out": 1,
    "output_lag:main:out": 2,
    "output_lost_total:main:out": 0,
}


def names(*tables) -> set[str]:
    return {key.partition(":")[0] for table in tables for key in table}


async def scrape(node: HttpNode) -> dict[str, float]:
    """Return the series as `name:label:label`, after checking that the manual lists each metric with its type."""
    page = await node.call("GET", "/metrics")
    assert page.status == 200
    series = {}
    for family in text_string_to_metric_families(page.body.decode()):
        if family.name.startswith("shoal_"):
            name = family.name.removeprefix("shoal_") + ("_total" if family.type == "counter" else "")
            assert DOCUMENTED.get(name) == family.type, name
            for sample in family.samples:
                if family.type != "histogram" or sample.name.endswith("_count"):
                    labels = sorted(sample.labels, key=lambda label: label != "store")
                    series[":".join([name, *map(sample.labels.get, labels)])] = sample.value
    return series


def like(expected: dict[str, float], series: dict[str, float]) -> dict[str, float]:
    """Return all series of the metrics in `expected`, so that a surplus label is noticed too."""
    return {key: value for key, value in series.items() if names([key]) <= names(expected)}


def growth(before: dict[str, float], after: dict[str, float]) -> dict[str, float]:
    return {key: value - before.get(key, 0) for key, value in after.items() if value != before.get(key, 0)}


async def expect(status: int, node: HttpNode, method: str, path: str, body=None):
    reply = await node.call(method, f"/v1/{path}", body)
    assert reply.status == status, reply.body
    return reply


def write(stream_id: str, expected_version: int = -2, **event) -> dict:
    events = [{"event_type": "t", "data": 100, **event}]
    return {"stream_id": stream_id, "expected_version": expected_version, "events": events}


async def append_and_read(node: HttpNode) -> None:
    await node.append("meter", 100, 100, 100)
    for status in 201, 200:
        await expect(status, node, "POST", "append", {"writes": [write("meter", event_id="repeated")]})
    await expect(201, node, "POST", "append", {"writes": [write("a"), write("b")]})
    await expect(200, node, "POST", "appends", {"appends": [write("a"), write("a")]})  # the queue takes one
    await expect(409, node, "POST", "append", {"writes": [write("a", 9)]})
    await expect(409, node, "POST", "append", {"writes": [write("a"), write("b", 9)]})
    condition = {"query": {"items": [{"types": ["t"]}]}}
    await expect(409, node, "POST", "append", {"writes": [write("a")], "condition": condition})
    await expect(201, node, "PUT", "stores/other")
    await expect(201, node, "POST", "stores/other/append", {"writes": [write("a")]})
    await expect(204, node, "DELETE", "stores/other")
    for path in 20 * ["streams/meter"] + 2 * ["events"]:
        await expect(200, node, "GET", path)
    assert (await node.call("PUT", "/v1/streams/meter/snapshots/1", {"data": 1})).status < 300
    for version in "1", "latest":
        await expect(200, node, "GET", f"streams/meter/snapshots/{version}")


async def consume(node: HttpNode) -> None:
    """Of four events, ack one, park one, and hold one in its second delivery."""
    path = "subscriptions/billing"
    await expect(201, node, "PUT", path, {"type": "stream", "selector": "meter", "ordered": False})
    await expect(409, node, "PUT", path, {"type": "stream", "selector": "other"})  # no conflict of an append
    for route, fields in ("ack", {}), ("nack", {"action": "park"}), ("nack", {"delay_ms": 0}), ("", {}):
        pulled = await expect(200, node, "POST", f"{path}/pull", {"count": 1, "wait_ms": 10_000})
        if route:
            leases = [event["lease"] for event in pulled.json["events"]]
            await expect(200, node, "POST", f"{path}/{route}", {"leases": leases, **fields})


async def fail_a_task_and_a_handler() -> None:
    runs, restarted = Counter(), asyncio.Event()

    async def flaky() -> None:
        runs["flaky"] += 1
        if runs["flaky"] == 1:
            raise OSError
        restarted.set()
        await asyncio.Event().wait()

    telemetry.attach("broken", [telemetry.TASK_RESTARTED], lambda *_: 1 / 0)
    async with Supervisor(Failures()) as supervisor:
        supervisor.start("flaky", flaky)
        await restarted.wait()


def test_every_documented_metric_is_checked() -> None:
    assert names(GROWTH, GAUGES, WRITE_GROWTH, MEASURED, CONNECTORS, PROBLEMS) == DOCUMENTED.keys()


@pytest.mark.slow
async def test_the_store_counts_what_was_done(tmp_path: Path) -> None:
    async with running_node(tmp_path, {"storage.writer_queue_limit": 1}) as node:
        before = await scrape(node)
        assert before["conflicts_total:main"] == 0
        await append_and_read(node)
        await consume(node)
        await fail_a_task_and_a_handler()
        await expect(200, node, "POST", "verify")
        after = settled = await scrape(node)
        # While the dropped store is erased, the journal briefly has a second segment.
        async with asyncio.timeout(TIMEOUT_S):
            while settled["journal_segments"] > 1:
                settled = await scrape(node)
    assert like(GROWTH, growth(before, after)) == GROWTH
    assert like(GAUGES, settled) == GAUGES
    assert PROBLEMS.items() <= settled.items()  # the machine may have more


async def test_the_log_and_the_database_count_what_was_written(tmp_path: Path) -> None:
    def journal_bytes() -> int:
        return sum(len(file.read_bytes().rstrip(b"\0")) for file in (tmp_path / "journal").iterdir())

    async with running_node(tmp_path) as node:
        await node.append("first", 0)  # Without a synchronised clock, the leader adds a command to this.
        await expect(200, node, "POST", "verify")  # commits what the start has written
        before, size, began = await scrape(node), await asyncio.to_thread(journal_bytes), time.monotonic()
        await node.append("a", 1)
        await node.append("a", 2)
        await expect(200, node, "POST", "appends", {"appends": [write("a"), write("b")]})
        await expect(200, node, "POST", "verify")
        least, after, most = bytes_written(), await scrape(node), bytes_written()
        grown = growth(before, after)
        assert like(WRITE_GROWTH, grown) == WRITE_GROWTH
        assert 0 < grown["journal_sync_seconds_total"] < time.monotonic() - began
        added = await asyncio.to_thread(journal_bytes) - size
        assert grown["journal_bytes_total"] == pytest.approx(added, abs=16)  # a batch may end with zeros
        assert least <= after["bytes_written_total"] <= most
        info = (await expect(200, node, "GET", "info")).json["node"]
        assert [after[key] for key in ("term", "commit_index")] == [info["term"], info["commit_index"]]
        assert "follower_lag_entries" not in names(after)
    pages, free = await asyncio.to_thread(database_bytes, tmp_path)
    assert (after["database_bytes:main"], after["database_free_bytes:main"]) == (pages, free)


def database_bytes(data_dir: Path) -> list[int]:
    with closing(sqlite3.connect(next(data_dir.rglob("main-*.db")))) as database:
        size, *counts = (
            database.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("page_size", "page_count", "freelist_count")
        )
    return [size * count for count in counts]


async def until_series(node: HttpNode, key: str, value: float) -> dict[str, float]:
    return await eventually(lambda: scrape(node), lambda series: series.get(key) == value)


@pytest.mark.slow
async def test_the_leader_reports_a_member_that_falls_behind(tmp_path: Path, monkeypatch) -> None:
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        leader = await cluster.grow(3)
        away, follower = (name for name, member in cluster.up.items() if member is not leader)
        before = await until_series(leader.http, f"follower_lag_entries:{away}", 0)
        assert (before["peers_connected"], before["quorum_margin"]) == (2, 1)
        await cluster.stop(away)
        await leader.http.append("s", 1, 2)
        after = await until_series(leader.http, "peers_connected", 1)
        assert after[f"follower_lag_entries:{away}"] == after["commit_index"] - before["commit_index"] > 0
        assert after["quorum_margin"] == 0
        of_follower = await until_series(cluster.up[follower].http, "events_appended_total", 2)
        assert of_follower["is_leader"] == 0
        assert "follower_lag_entries" not in names(of_follower)


@pytest.fixture
def broker():
    with closing(Mosquitto()) as server:
        server.start()
        yield server


@pytest.mark.slow
async def test_connectors_count_what_they_transferred(tmp_path: Path, broker, monkeypatch) -> None:
    target, began = FakeTarget(), time.time()
    target.named = {2}
    monkeypatch.setattr(engine, "create_target", lambda *_: target)
    async with running_node(tmp_path) as node:
        home = {
            "url": f"mqtt://127.0.0.1:{broker.port}",
            "topics": ["#"],
            "exclude": ["no"],
            "max_message_bytes": 50,
        }
        await expect(200, node, "PUT", "inputs/home", home)
        await eventually(
            lambda: expect(200, node, "GET", "inputs/home"),
            lambda reply: reply.json["status"]["state"] != "starting",
        )
        messages = [("no", "1"), ("no", "2"), ("yes", "9" * 99), *(("yes", str(n)) for n in range(4))]
        await asyncio.to_thread(broker.publish_all, messages)
        await until_series(node, "input_events_total:main:home", 4)
        await set_output(node, node.url.replace("http", "shoal+http"), stream_pattern="sent")
        await node.append("sent", 1, 2, 3, 4)
        await until_status(node, transferred=3, parked=1, lag=0)
        target.failure = WrongSetup("the table is missing")
        await node.append("sent", 5, 6)
        series = await until_series(node, "output_failing:main:out", 1)
    ended = time.time()
    assert like(CONNECTORS, series) == CONNECTORS
    for kind, labels, events in ("input", "main:home", 4), ("output", "main:out", 3):
        assert began < series[f"{kind}_last_success_timestamp_seconds:{labels}"] < ended
        assert events / (ended - began + 2) < series[f"{kind}_events_per_second:{labels}"] <= events
    succeeded = series["output_last_success_timestamp_seconds:main:out"]
    assert succeeded < series["output_last_error_timestamp_seconds:main:out"] < ended
