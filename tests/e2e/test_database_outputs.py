"""Tests that outputs to real databases still deliver the events when the sending nodes are killed."""

from __future__ import annotations

import random
import time
from urllib.request import urlopen

import pytest

from tests.support.processes.shoald import running
from tests.support.servers.influxdb import shared_influxdb
from tests.support.servers.postgresql import shared_postgresql
from tests.support.waiting import eventually_sync

pytestmark = pytest.mark.slow

PATIENCE_S = 90

HALL_NS = 1_700_000_000 * 10**9


@pytest.mark.parametrize(
    ("names", "kills", "count"),
    [(["a"], 1, 2000), pytest.param(["a", "b", "c"], 6, 10_000, marks=pytest.mark.soak)],
)
def test_both_databases_get_each_event_once(tmp_path, names, kills, count):
    postgresql, influxdb, chance = shared_postgresql(), shared_influxdb(), random.Random(kills)
    rows, points = postgresql.new_database(), influxdb.new_database()
    with running(tmp_path, *names) as nodes:

        def call(method, path, body=None):
            return eventually_sync(
                lambda: nodes[0].call(method, path, body), ignoring=OSError, timeout_s=PATIENCE_S
            )

        def append(stream, values):
            events = [{"event_type": "sample", "event_id": repr(n), "data": {"n": n}} for n in values]
            call("POST", f"/v1/streams/{stream}", {"events": events})

        def parked_when_all_is_sent():
            statuses = [output["status"] for output in call("GET", "/v1/outputs")["outputs"]]
            return all(each["lag"] == 0 for each in statuses) and [each["parked"] for each in statuses]

        call("PUT", "/v1/outputs/a", {"url": postgresql.url(rows), "table": "Readings", "prefix": "north/"})
        call("PUT", "/v1/outputs/b", {"url": influxdb.url(points)})
        for number in range(kills):
            append(f"s{number}", range(count))
            time.sleep(chance.uniform(0, 0.1))
            node = nodes[number % len(nodes)]
            node.kill()
            node.start()
        append("odd", [0.5, "\0", 1.5])
        eventually_sync(
            lambda: urlopen(f"{nodes[0].url}/write", b"sample,room=hall n=1i %d" % HALL_NS).close() is None,  # noqa: S310 - the test's own node
            ignoring=OSError,
            timeout_s=PATIENCE_S,
        )
        assert eventually_sync(parked_when_all_is_sent, ignoring=OSError, timeout_s=PATIENCE_S) == [1, 0]

        total = kills * count + 3
        query = """SELECT count(*), count(DISTINCT position) FROM "Readings" WHERE stream_id LIKE 'north/%'"""
        assert postgresql.sql(query, rows) == [f"{total}|{total}"]
        assert influxdb.query("SELECT count(n) FROM sample", points)[0]["count"] == total
        assert influxdb.query("SELECT n FROM sample WHERE room = 'hall'", points) == [
            {"time": HALL_NS, "n": 1}
        ]
