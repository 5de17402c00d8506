"""Tests three sites with equal stream names and a centre on JetStream, with retention and a restore at each end."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest

from tests.support.waiting import eventually

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import shared_nats
from tests.support.sites import Board, command, hurry_and_forget, readings


async def retain(node, pattern, count, *streams):
    """Set a policy, and wait until it has removed the surplus."""
    await command("retention", "set", pattern, "--max-count", str(count), "--yes", "--url", node.url)
    for stream in streams:
        await eventually(partial(readings, node, stream), lambda found: len(found) <= count)


@pytest.mark.slow
async def test_the_centre_has_every_reading_once_or_the_site_reports_the_gap(tmp_path, monkeypatch):
    hurry_and_forget(monkeypatch)
    async with AsyncExitStack() as stack:
        old, new = [
            await stack.enter_async_context(jetstream_cluster(tmp_path / name)) for name in ("old", "new")
        ]
        sites = {
            name: await stack.enter_async_context(Board(tmp_path / name)) for name in ("barn", "boat", "mill")
        }
        nodes = [each.http for each in await old.grow(3)]
        for (name, site), node in zip(sites.items(), nodes, strict=True):
            await (await site.start()).send_to(node, prefix=f"{name}/")
        await asyncio.gather(*(site.measure(*range(100)) for site in sites.values()))
        of_boat = await sites["boat"].back_up()
        await asyncio.gather(*(site.measure(*range(100, 110)) for site in sites.values()))
        await retain(nodes[0], "*", 50, *(f"{name}/meter" for name in sites))
        central = await sites["barn"].back_up(nodes[0])

        await sites["boat"].start(of_boat)
        await asyncio.gather(*(site.measure(*range(110, 130)) for site in sites.values()))
        await retain(sites["barn"].http, "meter", 100, "meter")
        await retain(sites["mill"].http, "meter", 5, "meter")
        for name in [*old.up]:
            await old.stop(name)
        log = (*shared_nats().options, "--cluster-id", new.settings["cluster_id"])
        await command("restore", str(central.path), *log)

        nodes, warnings = [each.http for each in await new.grow(3)], {}
        for (name, site), node in zip(sites.items(), nodes, strict=True):
            await site.send_to(node, prefix=f"{name}/")
            warnings[name] = (await site.measure(130))["warnings"]
        events = (await nodes[0].call("GET", "/v1/events?limit=1000&consistency=linearizable")).json["events"]
    expected = {"barn": range(131), "boat": range(131), "mill": [*range(110), *range(125, 131)]}
    for name, values in expected.items():  # A version counts the readings that retention has removed, too.
        stored = [(each["version"], each["data"]) for each in events if each["stream_id"] == f"{name}/meter"]
        assert stored[-50:] == [*enumerate(values)][-50:]
    assert warnings["barn"] == warnings["boat"] == []
    assert "removed here after position 110, in 'meter'" in warnings["mill"][0]
