"""A centre tells the stores behind a prefix apart: restored ones, copies, new cards and strangers."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner

from shoal.model.sites import registry
from shoal.model.sites.reports import SITE, Report, Tally, encode_report
from shoal_host.group import main
from tests.support.fakes.output_target import until_status
from tests.support.fixtures import tokens
from tests.support.sites import command, keep
from tests.support.waiting import eventually

REPLACED, REFUSED, BEHIND = "site-replaced", "site-refused", ("site-behind", None)


async def printed(node, *words):
    return (await asyncio.to_thread(CliRunner().invoke, main, [*words, "--url", node.http.url])).output


async def last_recorded(site):
    return (await site.http.call("GET", "/v1/events?direction=backward&limit=1")).json["events"][0][
        "timestamp"
    ]


@pytest.mark.parametrize("how", ["restored", "rolled back"])
@pytest.mark.parametrize("sold_since", [0, 3])
async def test_both_ends_report_a_site_that_has_gone_back_until_one_command_dismisses_it(
    fleet, how, sold_since
):
    site, spare = await fleet.sending_site(sales=1), await fleet.site("", starts=False)
    backup = await site.back_up()
    await site.aclose()
    await site.copy_to(spare)
    await (await site.restart()).sell()
    await site.sent()
    last = await last_recorded(site)
    await site.link.cut()
    if how == "restored":
        await site.start(backup)
    else:
        await site.aclose()
        await spare.copy_to(site)
        await site.restart()
    await site.sell(sold_since)
    # The new sale with the number of the forgotten one is no repeat of it.
    assert (await site.reconnect())["parked"] == bool(sold_since)
    assert (await fleet.finding(REPLACED))["data"]["after"] == last
    assert len(await fleet.sites()) == 1
    remedy = (await fleet.findings(site))[BEHIND]["remedy"]
    await command(*remedy.split("`")[-2].split()[1:], "--url", site.http.url)
    await site.reconnect()
    await command("site", "dismiss", "k1/", "--url", fleet.centre.http.url)
    await site.reconnect()
    assert (await fleet.findings(), await fleet.findings(site)) == ({}, {})


async def test_a_site_whose_backup_has_all_that_the_centre_has_is_not_behind(fleet):
    site = await fleet.sending_site()
    await site.link.cut()
    await site.sell(2)
    backup = await site.back_up()
    await site.reconnect()
    await site.start(backup)
    assert (await site.sent())["skipped"] == 4
    assert "0 events stored since it last started, and 4 skipped" in await printed(site, "output", "list")
    assert ([*await fleet.findings()], await fleet.findings(site)) == ([(REPLACED, "k1/")], {})


@pytest.mark.parametrize("how", ["restored", "new card"])
async def test_a_centre_that_has_forgotten_a_site_learns_of_its_former_store(fleet, how):
    site = await fleet.sending_site(sales=1)
    await site.start(await site.back_up() if how == "restored" else None)
    await site.connect(merge=True)
    await site.sent()
    await fleet.centre.start()
    await site.reconnect()
    await fleet.finding(REPLACED)


@pytest.mark.parametrize("prefix", ["k1/", ""])
async def test_another_store_is_refused_until_its_output_merges(fleet, prefix):
    first, second = await fleet.sending_site(prefix, sales=1), await fleet.site(prefix)
    await second.http.append("meter", 1)
    said = await command(
        "output",
        "set",
        "out",
        second.link.url,
        *["--prefix", prefix] * bool(prefix),
        "--url",
        second.http.url,
    )
    assert "--merge" in said
    assert ([kind for kind, _ in await fleet.findings()], await fleet.events("*meter")) == ([REFUSED], [])
    await command("output", "set", "out", "--merge", "--url", second.http.url)
    await second.sent(transferred=1)
    assert [kind for kind, _ in await fleet.findings()] == [REPLACED]
    # The first store was not replaced after all.
    await first.sell()
    await first.sent()
    assert (await fleet.findings(), len(await fleet.sites())) == ({}, 2)


async def test_a_refusal_ends_when_the_store_takes_its_own_prefix(fleet):
    await fleet.sending_site()
    second = await fleet.site("k1/")
    await second.sell()
    await second.connect()
    await fleet.finding(REFUSED)
    await second.connect(prefix="k2/")
    await second.sent(transferred=2)
    assert (await fleet.findings(), [each["name"] for each in await fleet.sites()]) == ({}, ["k1/", "k2/"])


@pytest.mark.parametrize("start", ["now", "beginning"])
async def test_a_site_that_starts_from_anothers_backup_is_refused_until_its_output_merges(fleet, start):
    first, second = await fleet.sending_site(sales=1), await fleet.site("k2/", starts=False)
    await first.link.cut()
    await first.sell()
    await second.start(await first.back_up())
    await second.connect(start=start)
    assert "backup of 'k1/'" in (await fleet.finding(REFUSED, "k2/"))["what"]
    await first.reconnect()
    assert (len(await fleet.events("k1/*")), await fleet.events("k2/*")) == (4, [])
    assert "--merge" in await printed(second, "output", "list")
    await command("output", "set", "out", "--merge", "--url", second.http.url)
    await second.sent()
    assert await fleet.findings() == {}


async def test_a_restored_site_may_take_another_prefix_once_it_has_reported_under_its_own(fleet):
    site = await fleet.sending_site(sales=1)
    await site.start(await site.back_up())
    await fleet.finding(REPLACED)
    await site.sent()
    await site.connect(prefix="k2/", start="now")
    await site.sell()
    await site.sent()
    assert len(await fleet.events("k2/*")) == 2


async def test_a_copy_that_has_sent_under_its_own_prefix_continues_although_it_is_not_listed(fleet):
    first, second = await fleet.sending_site(sales=1), await fleet.site("k2/", starts=False)
    await first.link.cut()
    await second.start(await first.back_up())
    await second.connect(start="now", merge=True)
    await second.sell()
    await second.sent()
    await second.link.cut()
    await command("output", "set", "out", "--unset", "merge", "--yes", "--url", second.http.url)
    await command("site", "forget", "k2/", "--url", fleet.centre.http.url)
    await second.reconnect()
    assert await fleet.findings() == {}


async def test_a_forgotten_site_frees_its_prefix_and_an_output_that_has_sent_continues(fleet):
    first = await fleet.sending_site(sales=1)
    await command("site", "forget", "k1/", "--url", fleet.centre.http.url)
    assert await fleet.sites() == []
    assert "there is no site 'k1/'" in await printed(fleet.centre, "site", "forget", "k1/")
    await fleet.sending_site()
    await first.sell()
    await first.sent()
    assert len(await fleet.events()) == 4
    assert {key: each["level"] for key, each in (await fleet.findings()).items()} == {
        ("site-shared", "k1/"): "info"
    }


async def test_two_outputs_of_one_store_share_a_prefix_and_report_one_restore(fleet):
    site = await fleet.sending_site(stream_pattern="till")
    other = {"url": site.link.url, "prefix": "k1/", "stream_pattern": "order-*"}
    await site.http.call("PUT", "/v1/outputs/orders", other)
    for count in (2, 4):
        await site.sell()
        await eventually(fleet.events, lambda events, count=count: len(events) == count)
        assert [*await fleet.findings()] == [(REPLACED, "k1/")] * (count == 4)
        await site.start(await site.back_up())


@pytest.mark.parametrize("how", ["backup", "card"])
async def test_copies_of_one_store_are_reported(fleet, how):
    first, copy = await fleet.sending_site(sales=1), await fleet.site("k1/", starts=False)
    if how == "backup":
        await copy.start(await first.back_up())
    else:
        await first.copy_to(copy)
        await copy.restart()
    for site in (first, copy) * 3:
        await site.measure(1)
    assert (await fleet.finding("site-shared"))["level"] == "warning"
    assert len(await fleet.events("k1/meter")) == 6


@pytest.mark.parametrize("at_centre", ["kept", "cut", "deleted"])
async def test_a_new_cards_sale_is_not_taken_for_an_old_one_with_its_id(fleet, monkeypatch, at_centre):
    monkeypatch.setattr("shoal.model.machine.deleted_ids.KNOWN_IDS", 100)
    site = await fleet.sending_site(sales=1)
    if at_centre == "cut":
        await fleet.centre.http.append("k1%2Forder-0", 1)
        await keep(fleet.centre.http, "k1%2Forder-0", 1)
    elif at_centre == "deleted":
        await fleet.centre.http.call("DELETE", "/v1/streams/k1%2Forder-0")
    await (await site.start()).sell(2)
    await site.connect(merge=True)
    await site.sent(parked=1, transferred=3, skipped=0)


async def test_a_refill_that_keeps_the_prefix_is_parked_instead_of_doubling_the_sales(fleet, tmp_path):
    site, file = await fleet.sending_site(sales=2), str(tmp_path / "k1.jsonl")
    await command("export", file, "--pattern", "k1/*", "--url", fleet.centre.http.url)
    await command("import", file, "--url", (await site.start()).http.url)
    await site.http.append("k1%2Ftill", "its own")
    await site.connect(merge=True)
    assert "--remove-prefix" in (await site.sent(parked=4, transferred=1))["refusals"][0]["reason"]
    assert [each["data"] for each in await fleet.events("k1/k1/*")] == ["its own"]


async def test_a_token_takes_no_prefix_under_which_it_cannot_write(fleet):
    admin = tokens.bearer(await tokens.add(fleet.centre.data_dir, "admin"))
    limited = tokens.bearer(await tokens.add(fleet.centre.data_dir, "append", ["k2/*"]))
    http = (await fleet.centre.restart()).http
    for prefix in ("k1/", "k2/"):
        report = {SITE: encode_report(Report(prefix, "origin", "history", "", "out", "id"))}
        assert (await http.call("POST", "/v1/copies", {"events": []}, headers=limited | report)).status == 200
    assert [each["name"] for each in (await http.call("GET", "/v1/sites", headers=admin)).json["sites"]] == [
        "k2/"
    ]


async def test_sites_that_connect_at_once_are_all_listed_up_to_the_limit(fleet, monkeypatch):
    monkeypatch.setattr(registry, "MAX_SENDERS", 30)

    async def post(number):
        report = Report(
            f"k{number}/\x1b[2Jü", *[str(number)] * 2, "", "out", "id", tally=Tally("count", lost=number)
        )
        return await fleet.centre.http.call(
            "POST", "/v1/copies", {"events": []}, headers={SITE: encode_report(report)}
        )

    assert {each.status for each in await asyncio.gather(*map(post, range(30)))} == {200}
    assert sorted(each["lost"] for each in await fleet.sites()) == [*range(30)]
    assert "shoal site forget" in (await post(30)).json["detail"]
    status = await printed(fleet.centre, "status")
    assert "and 18 more" in " ".join(status.split())
    assert "\x1b" not in status + await printed(fleet.centre, "site", "list")


async def test_status_and_the_list_say_when_a_site_last_sent_and_what_it_has_lost(fleet):
    assert "Sites" not in await printed(fleet.centre, "status")
    site = await fleet.sending_site(sales=2)
    await site.link.cut()
    await site.sell()
    await site.delete("till", "force=true")
    site.link.repair()
    await until_status(site.http, state="running", lag=0)
    await fleet.finding("site-lost-events")
    (listed,) = await fleet.sites()
    assert (listed["sent"], listed["last_event_at"] <= listed["last_sent_at"]) == (5, True)
    assert " ago, lost 1" in (status := await printed(fleet.centre, "status"))
    assert "site k1/ has lost 1 event" in status
    row = ["k1/", "sending", f"{listed['last_sent_at'][:19]}Z", "5", "0", "1", "out"]
    assert row in [line.split() for line in (await printed(fleet.centre, "site", "list")).splitlines()]
