"""An output keeps each append whole, and both ends say so if it cannot."""

from __future__ import annotations

import asyncio
from random import Random

import asyncpg
import pytest

from shoal.features.connectors.outputs import batches, engine
from shoal.features.connectors.outputs.target import BrokeOff, Outage, Suspect
from shoal.store.subscriptions import source
from tests.support.fakes.output_target import FakeTarget, set_output, until_status
from tests.support.servers.postgresql import shared_postgresql
from tests.support.waiting import eventually

SPLIT = "site-split-append"


def noise(count):
    return [Random(number).randbytes(20).hex() for number in range(count)]


async def appends_at(fleet):
    """Return the sizes of the centre's own appends, each of which is one request."""
    times = [each["timestamp"] for each in await fleet.events()]
    return [times.count(each) for each in dict.fromkeys(times)]


@pytest.mark.parametrize("source_of_rows", ["the database", "memory", "a waiting feed"])
async def test_a_batch_ends_where_an_append_ends(fleet, monkeypatch, source_of_rows):
    monkeypatch.setattr(source, "AHEAD_BYTES", 10_000)
    site = await fleet.sending_site()
    if source_of_rows != "a waiting feed":
        await site.link.cut()
    for size in (1_201, 999, 999, 3):
        await site.http.append("prices", *range(size))
    if source_of_rows == "the database":
        await site.restart()
    site.link.repair()
    assert (await site.sent(transferred=3_202))["warnings"] == []
    sizes = await appends_at(fleet)
    assert {sum(sizes[: end + 1]) for end in range(len(sizes))} <= {1_201, 2_200, 3_199, 3_202}


async def test_a_backlog_is_compressed(fleet):
    site = await fleet.sending_site()
    site.link.limit = 60_000
    await site.measure(*["the same words " * 100] * 200)
    assert site.link.breaks == 0


async def test_only_an_append_that_exceeds_the_centres_limit_is_split(fleet):
    await fleet.centre.start(None, {"limits.events_per_append": 10})
    site = await fleet.site("k1/")
    for size in (3, 9, 7):
        await site.http.append("prices", *range(size))
    await site.connect()
    assert ((await site.sent())["warnings"], await fleet.findings()) == ([], {})
    assert await appends_at(fleet) == [3, 9, 7]
    status = await site.measure(*range(30))
    assert "append in parts" in status["warnings"][0]
    finding = await fleet.finding(SPLIT)
    assert (finding["level"], finding["data"]["count"]) == ("info", 1)


async def test_an_append_that_a_link_never_carries_is_split_and_the_centre_warns_while_it_has_a_part(fleet):
    site = await fleet.sending_site()
    await site.link.cut()
    # No part gets past the photo.
    await site.http.append("prices", *noise(300), "".join(noise(600)))
    site.link.is_up, site.link.limit = True, 6_000
    await eventually(fleet.events, lambda events: len(events) == 300)
    assert site.link.breaks >= batches.WHOLE_ATTEMPTS
    await site.restart()
    await until_status(site.http, state="failing")
    assert (await fleet.finding(SPLIT))["level"] == "warning"
    site.link.repair()
    assert "append in parts" in (await site.sent())["warnings"][0]
    finding = await fleet.finding(SPLIT)
    assert (finding["level"], finding["data"]["count"]) == ("info", 1)


@pytest.mark.parametrize(
    ("failure", "whole"), [(BrokeOff("closed"), 5), (TimeoutError(), 5), (Outage("the disk is full"), None)]
)
async def test_only_five_transfers_that_break_off_split_an_append(fleet, monkeypatch, failure, whole):
    target = FakeTarget()
    target.failure = failure
    monkeypatch.setattr(engine, "create_target", lambda *_: target)
    site = await fleet.site("k1/")
    await site.http.append("prices", *range(8))
    await site.connect()
    await eventually(lambda: len(target.batches) > 12)
    assert target.batches[:12].count(8) == (whole or 12)


async def test_a_target_that_is_repaired_gets_the_first_append_whole(fleet, monkeypatch):
    target = FakeTarget()
    target.failure = Suspect("a rule")
    monkeypatch.setattr(engine, "create_target", lambda *_: target)
    monkeypatch.setattr(engine, "IDLE_RETRIES", 10**6)
    monkeypatch.setattr(engine, "FIRST_RETRY_S", 0.001)
    site = await fleet.site("k1/")
    await site.http.append("prices", *range(8))
    await site.connect()
    await eventually(lambda: len(target.batches) > 20)
    target.batches, target.failure = [], None
    assert ((await site.sent(transferred=8))["warnings"], target.batches) == ([], [8])


async def test_postgresql_gets_whole_appends_and_its_repeats_count_as_skipped(fleet):
    server = await asyncio.to_thread(shared_postgresql)
    url = server.url(await asyncio.to_thread(server.new_database))
    site = await fleet.site("k1/")
    for size in (700, 700, 700):
        await site.http.append("prices", *range(size))
    await set_output(site.http, url)
    await site.sent(transferred=2_100, skipped=0)
    database = await asyncpg.connect(url, ssl=False)
    try:
        # `xmin` is the transaction that has inserted a row.
        counts = await database.fetch("SELECT count(*) FROM shoal_events GROUP BY xmin::text")
    finally:
        database.terminate()
    assert {count % 700 for (count,) in counts} == {0}
    await site.http.call("DELETE", "/v1/outputs/out")
    await site.sell()
    await set_output(site.http, url)
    await site.sent(transferred=2, skipped=2_100)
