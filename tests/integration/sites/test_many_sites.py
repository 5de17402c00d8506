"""The recipes of docs/operate/sites.md, run as written on real processes, and judged by a separate count of sales."""

import asyncio
import json
import re
from datetime import UTC, datetime
from functools import partial

import pytest

import shoal
from shoal import EventFilter
from shoal.errors import Forbidden, OtherHistory, Unauthorized
from shoal.projections import Projection, sqlite
from tests.support.processes.fleet import Fleet, amounts
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow

SHOWN_PRICES = '{"tea": 250, "cake": 320}'
SHOWN_TIME = "2027-01-09 03:00"


@pytest.fixture
async def fleet(tmp_path):
    async with await asyncio.to_thread(Fleet, tmp_path) as fleet:
        await fleet.start(fleet.centre)
        yield fleet


async def until_findings(machine, *kinds):
    await eventually(machine.findings, equal_to([*kinds]))


async def until_prices(site, name):
    lists = await eventually(
        partial(site.data_of, "all/prices"), lambda lists: lists and lists[-1]["name"] == name
    )
    return lists[-1]["cents"]


async def until_applied(centre, site, name):
    await eventually(partial(centre.data_of, f"{site.name}/applied"), lambda found: {"name": name} in found)


async def firing(centre, alarm):
    """Return the subjects for which an alarm fires."""
    return [each["subject"] for each in (await centre.get(f"/v1/alarms/{alarm}"))["firing"]]


async def test_new_sites_send_each_sale_once_through_an_outage_and_a_repeated_script(fleet):
    first, second = await fleet.add_site("k1"), await fleet.add_site("k2")
    await first.append("board-k1", {"cpu": 3})
    await first.sell(3)
    await fleet.until_whole(first)
    await first.link.cut()
    await first.sell(4)
    await second.sell(5)
    await fleet.until_whole(second)
    first.link.is_up = True
    await first.follow("site_setup")
    await fleet.until_whole(first)

    await fleet.centre.follow("site_overview")
    assert await fleet.centre.data_of("*board-*") == []
    assert (await first.output())["skipped"] == 0
    assert await fleet.centre.findings() == []


async def test_a_site_gets_whole_prices_and_erasures_after_an_outage_and_after_its_restore(fleet):
    centre, site = fleet.centre, await fleet.add_site("k1")
    await centre.save("site_eraser", "erase.sh")
    await site.append("customer-7", {"name": "Ada"})
    await site.append("customer-8", {"name": "Bob"})
    many = {f"article-{number}": number for number in range(1_201)}
    async with site.copying():
        await centre.follow("site_prices")
        assert await until_prices(site, "week-2") == json.loads(SHOWN_PRICES)
        await until_applied(centre, site, "week-2")
        await centre.follow("site_applied")
        await site.shell("shoal backup site.shoal")

        await site.link.cut()
        await site.append("customer-7", {"name": "Ada Lovelace"})
        await centre.follow("site_prices", {"week-2": "week-3", SHOWN_PRICES: json.dumps(many)})
        await centre.follow("site_erase")
        assert await centre.data_of("k1/applied") == [{"name": "week-2"}]
        site.link.is_up = True
        assert await until_prices(site, "week-3") == many
        await until_applied(centre, site, "customer-7")
        assert await site.data_of("customer-*") == await centre.data_of("*/customer-*") == [{"name": "Bob"}]
        await site.until_sent()
        # The centre may have refused the unsent event of the erased stream, until the site has erased it too.
        await until_findings(centre)

        # The card and its tokens stay, so the running program must notice the restore by itself.
        await site.node.stop()
        await site.shell(f"shoal restore site.shoal --service --root '{site.root}' --yes")
        await site.node.start()
        assert await until_prices(site, "week-3") == many
        await eventually(partial(site.data_of, "customer-*"), equal_to([{"name": "Bob"}]))
        await site.until_sent()
    assert [each["name"] for each in await site.data_of("all/prices")] == ["week-2", "week-3"]
    assert await centre.data_of("*/customer-*") == [{"name": "Bob"}]
    assert await centre.data_of("k1/all/*") == []


async def test_the_centre_notices_a_sick_and_a_silent_site_until_that_is_given_up_as_stolen(fleet):
    centre, site = fleet.centre, await fleet.add_site("k1")
    await site.sell(2)
    await centre.follow("site_alarms", {"30m": "2s"})
    await site.link.cut()
    await site.sell(1)
    await eventually(site.output, lambda status: status["state"] == "failing")
    await site.follow("site_health")
    site.link.is_up = True
    await eventually(partial(firing, centre, "sick-site"), equal_to(["k1/health"]))
    assert "connector-failing" in await centre.shell("shoal read k1/health --backward --count 1 --json")
    await eventually(partial(firing, centre, "silent-site"), equal_to(["k1/health"]))

    sending, reading = (await site.shell("cat k1.token k1-down.token")).split()
    async with shoal.connect(centre.url, token=sending) as thief:
        assert len(await thief.streams.read("k1/till")) == 3
        for stream in ("k2/till", "all/prices"):
            with pytest.raises(Forbidden):
                await thief.streams.append(stream, shoal.ANY_VERSION, [shoal.NewEvent("forged", {})])
    ids = re.findall(r"^(\w+)\s+\w+\s+k1", await centre.shell("shoal tokens list"), re.MULTILINE)
    await centre.follow("site_stolen", dict(zip(("OTHER_ID", "ID"), ids, strict=True)))
    for token in (sending, reading):
        async with shoal.connect(centre.url, token=token) as thief:
            with pytest.raises(Unauthorized):
                await thief.streams.read_all()
    await site.append("till", {"cents": 1})
    await eventually(site.output, lambda status: "refused the token" in (status.get("last_error") or ""))
    assert await amounts(centre, "k1/till") == site.sold
    assert (await centre.get("/v1/sites"))["sites"] == []
    for alarm in ("silent-site", "sick-site"):
        await eventually(partial(firing, centre, alarm), lambda subjects: "k1/health" not in subjects)


@pytest.mark.slow_sampled
@pytest.mark.parametrize("sold_since", [0, 2])
async def test_a_restored_site_gets_back_the_sales_that_only_the_centre_has(fleet, sold_since):
    centre, site = fleet.centre, await fleet.add_site("k1")
    await site.append("order-1", {"is_finished": True})
    await site.sell(2)
    await site.until_sent()
    await site.shell("shoal delete order-1 --yes")
    shortly_before = datetime.now(UTC).isoformat()
    await site.sell(1)
    await site.shell("shoal backup site.shoal")
    await site.sell(4)
    await site.append("voucher-1", {"is_redeemed": True})
    await fleet.until_whole(site)

    await site.restore("site.shoal")
    await site.follow("site_setup")
    await site.sell(sold_since)
    await until_findings(site, "site-behind")
    await until_findings(centre, "site-replaced")
    await centre.follow("site_missing", {SHOWN_TIME: shortly_before})
    await centre.hand("k1.jsonl", site)
    printed = await site.follow("site_catch_up")
    assert ("rely on it: till" in printed) == bool(sold_since)
    await centre.shell("shoal site dismiss k1/")
    await site.sell(1)
    await fleet.until_whole(site)
    assert await site.data_of("voucher-1") == await centre.data_of("k1/voucher-1") == [{"is_redeemed": True}]
    assert await site.data_of("order-1") == []
    assert await site.findings() == await centre.findings() == []


async def test_a_site_without_a_backup_is_refilled_from_the_centre(fleet):
    centre, site = fleet.centre, await fleet.add_site("k1")
    await site.append("order-1", {"is_finished": True})
    await site.sell(5)
    await fleet.until_whole(site)
    await site.shell("shoal delete order-1 --yes")

    await site.insert_new_card()
    await site.node.start()
    await centre.follow("site_export")
    await centre.hand("k1.jsonl", site)
    await site.follow("site_refill")
    await until_findings(centre, "site-replaced")
    await centre.shell("shoal site dismiss k1/")
    await site.sell(3)
    await fleet.until_whole(site)
    assert await site.data_of("order-1") == [{"is_finished": True}]
    assert await site.findings() == await centre.findings() == []


async def test_sales_that_came_on_a_stick_count_once_when_the_link_is_back(fleet):
    centre, site = fleet.centre, await fleet.add_site("k1")
    await site.sell(2)
    await fleet.until_whole(site)
    await site.link.cut()
    await site.sell(5)
    await site.follow("site_stick")
    await site.hand("month.jsonl.zst", centre)
    await centre.follow("site_unpack")
    assert await amounts(centre, "k1/till") == site.sold

    await site.sell(1)
    site.link.is_up = True
    await fleet.until_whole(site)
    assert await centre.findings() == []


def takings(path):
    def reset(database):
        database.execute("DROP TABLE IF EXISTS sales")
        database.execute("CREATE TABLE sales (cents INTEGER)")

    def apply(database, event):
        database.execute("INSERT INTO sales VALUES (:cents)", event.data)

    return Projection(
        "takings", EventFilter(stream_pattern="*/till"), transaction=sqlite(path), reset=reset, apply=apply
    )


def total_of(projection):
    with projection.transaction() as database:
        return database.execute("SELECT sum(cents) FROM sales").fetchone()[0]


async def keep_a_backup(centre):
    """Copy the centre's disk of backups and its key, once the disk has all that the centre has now."""
    seen = set()
    await eventually(
        partial(centre.get, "/v1/health"),
        lambda health: seen.add(health.get("last_backup_at")) or len(seen) > 2,
    )
    await centre.node.stop()
    await centre.shell(f"cp -r usb old-usb; cp '{centre.etc}/backup-key' .")
    await centre.node.start()


async def test_the_sites_refill_a_restored_centre_which_names_the_site_that_cannot(fleet, tmp_path):
    centre = fleet.centre
    first, second = await fleet.add_site("k1"), await fleet.add_site("k2")
    await centre.save("site_eraser", "erase.sh")
    projection = takings(tmp_path / "takings.db")
    await first.append("customer-7", {"name": "Ada"})
    await centre.follow("site_prices")
    for site in (first, second):
        await site.sell(3)
        await site.until_sent()
    await keep_a_backup(centre)

    await first.append("customer-7", {"name": "Ada Lovelace"})
    await first.until_sent()
    async with first.copying():
        await centre.follow("site_prices", {"week-2": "week-3"})
        await centre.follow("site_erase")
        await until_applied(centre, first, "customer-7")
        await second.append("order-1", {"is_finished": True})
        for site in (first, second):
            await site.sell(4)
            await fleet.until_whole(site)
        await second.shell("shoal delete order-1 --yes")
        async with centre.store() as store:
            await store.project(projection)

        await centre.insert_new_card()
        await first.sell(2)
        await second.sell(2)
        restore, erase = centre.text("site_centre", {"/mnt/usb": "old-usb"}).splitlines()
        await centre.shell(f"{restore} --root '{centre.root}' --yes; rm -r usb; mv old-usb usb")
        await centre.node.start()  # With a real root, the restore starts the service.
        assert await centre.data_of("*/customer-*") == [{"name": "Ada"}]
        await centre.shell(erase)
        assert await centre.data_of("*/customer-*") == []
        await centre.follow("site_prices", {"week-2": "week-4"})
        await until_applied(centre, first, "week-4")
        await until_prices(first, "week-4")
    for site in (first, second):
        await fleet.until_whole(site)

    async with centre.store() as store:
        with pytest.raises(OtherHistory):
            await store.project(projection)
        await store.project(projection, discard_tables=True)
    assert await asyncio.to_thread(total_of, projection) == sum(first.sold + second.sold)
    await until_findings(centre, "site-lost-events")
    status = await centre.shell("shoal status || [ $? = 1 ]")  # A finding makes it exit with 1.
    assert "site k2/ has lost 1 event" in status
    assert "site k1/" not in status
