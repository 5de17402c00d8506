"""Three sites and a centre under random faults: each site's sales are right at the centre, or the centre names it.

The oracle knows only which sales were acknowledged. Each site meets few kinds of fault, so that a finding about one
seldom hides that another went unreported.
"""

from __future__ import annotations

import asyncio
from datetime import datetime
from random import Random

import pytest

from shoal.features.connectors.outputs import engine
from shoal.node import room
from shoal.storage.disk import free_space
from shoal.storage.disk.files import RealFiles
from tests.support.simulation.seeds import FIRST_SEED, in_soak
from tests.support.sites import Board
from tests.support.waiting import eventually

STEPS = 45
OF_SITES = ("restore", "replace", "fill", "break_link", "tidy")
OF_CENTRE = ("restore_centre", "restore_centre", "roll_back_centre", "fill_centre")


class Faults:
    def __init__(self, fleet, random, spare, full):
        self.fleet = fleet
        self.random = random
        self.spare = spare
        self.full = full
        self.backups = {}

    async def sell(self, site):
        await site.sell(self.random.choice([1, 1, 2, 7]))

    async def cut(self, site):
        await site.link.cut()

    async def repair(self, site):
        site.link.repair()

    async def restart(self, site):
        await site.restart()

    async def back_up(self, board):
        self.backups.setdefault(board, []).append(await board.back_up())

    async def restore(self, site):
        await site.start(self.random.choice(self.backups[site]))

    async def replace(self, site):
        await site.start()
        await site.connect(merge=self.random.random() < 0.7)

    async def fill(self, site):
        """Fill the disk, so that the node overrides the output's hold on the events that a policy would remove."""
        await site.link.cut()
        reply = await site.http.call("PUT", "/v1/retention/till", {"pattern": "till", "max_count": 1})
        assert reply.status in {200, 507}, reply.body
        await site.sell(5)
        self.full.add(site.data_dir)
        await site.sell(3)
        await asyncio.sleep(0.3)
        self.full.clear()

    async def break_link(self, site):
        site.link.limit = self.random.randrange(1_200, 3_000)
        site.link.loses_responses = self.random.random() < 0.5

    async def tidy(self, site):
        """Delete the finished orders, which is harmless unless the centre loses them."""
        site.link.repair()
        await site.sell(2)
        await asyncio.sleep(0.2)
        if (await site.http.call("GET", "/v1/outputs/out")).json["status"]["lag"] == 0:
            for each in (await site.http.call("GET", "/v1/streams?pattern=order-*")).json["streams"]:
                await site.http.call("DELETE", f"/v1/streams/{each['stream_id']}")

    async def restore_centre(self, _):
        await self.fleet.centre.start(self.random.choice(self.backups[self.fleet.centre]))

    async def roll_back_centre(self, _):
        await self.fleet.centre.aclose()
        await self.spare.copy_to(self.fleet.centre)
        await self.fleet.centre.restart()

    async def fill_centre(self, site):
        self.full.add(self.fleet.centre.data_dir)
        await site.sell(3)
        await asyncio.sleep(0.1)
        self.full.clear()


async def wrong_with(fleet, site):
    """Return how the centre's copy differs from the sales that the site has acknowledged, or None."""
    events = await fleet.events(f"{site.prefix}*")
    sold = [datetime.fromisoformat(each["clock_time"]) for each in events if each["event_type"] == "sold"]
    times = sorted(round(each.timestamp()) * 1_000_000 for each in sold)
    balance = sum(each["data"] for each in events)
    return (
        None
        if (times, balance) == (site.sales, 0)
        else f"{len(times)} of {len(site.sales)} sales, {balance=}"
    )


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(40, otherwise=5)))
async def test_a_sites_total_is_right_or_the_centre_names_the_site(fleet, tmp_path, monkeypatch, seed):
    random, full, free_bytes = Random(seed), set(), RealFiles.free_bytes
    monkeypatch.setattr(
        RealFiles,
        "free_bytes",
        lambda files, path: 0 if full & {path, *path.parents} else free_bytes(files, path),
    )
    monkeypatch.setattr(room, "PAUSE_S", 0.02)
    monkeypatch.setattr(free_space, "RETRY_S", 0.02)
    monkeypatch.setattr(engine, "OUTAGE_RETRY_S", 0.05)
    sites = [await fleet.sending_site(f"k{number}/", sales=1) for number in range(3)]
    faults = Faults(fleet, random, await fleet.enter_async_context(Board(tmp_path / "spare")), full)
    await fleet.centre.aclose()
    await fleet.centre.copy_to(faults.spare)
    await fleet.centre.restart()
    for board in (fleet.centre, *sites):
        await faults.back_up(board)
    # The first site has only outages.
    own = {sites[0]: [], sites[1]: [OF_SITES[seed % len(OF_SITES)]], sites[2]: random.sample(OF_SITES, 2)}
    of_centre = random.sample(OF_CENTRE, (seed + 1) % 3)
    story = []
    for _ in range(STEPS):
        site = random.choice(sites)
        kinds = [*["sell"] * 5, "cut", "repair", "repair", "restart", "back_up", *own[site] * 2, *of_centre]
        story.append((site.prefix, kind := random.choice(kinds)))
        await getattr(faults, kind)(fleet.centre if kind == "back_up" and random.random() < 0.6 else site)
        await asyncio.sleep(random.choice([0, 0.01, 0.06]))
        assert sum(each["data"] for each in await fleet.events("k0/*")) == 0, "an append is torn"

    for kind in of_centre:
        await getattr(faults, kind)(sites[0])

    # An idle output asks its target only every five minutes, and a restart makes it ask at once.
    for site in sites:
        site.link.repair()
        await site.restart()
        await eventually(
            lambda site=site: site.http.call("GET", "/v1/outputs/out"),
            lambda reply: (
                ((status := reply.json["status"])["state"] == "running" and status["lag"] == 0)
                or "--merge" in str(status["last_error"])
            ),
        )

    async def unreported():
        named = {name for (_, name), each in (await fleet.findings()).items() if each["level"] == "warning"}
        return {site.prefix: await wrong_with(fleet, site) for site in sites if site.prefix not in named}

    verdict = await eventually(unreported, lambda wrong: not any(wrong.values()))
    assert not [name for _, name in await fleet.findings() if name == "k0/"], story
    # Finished orders and a link that breaks cost nothing by themselves.
    for site in sites:
        harms = {"restore", "replace", "fill", *(["tidy"] if of_centre else [])}
        assert site.prefix in verdict or harms & {*own[site]} or site.link.breaks, story
