"""A centre says what a site has lost, and says nothing while its copy is whole."""

from __future__ import annotations

import pytest

from shoal.features.connectors.outputs import account, engine
from tests.support.fakes.output_target import until_status
from tests.support.sites import Board, command, keep
from tests.support.waiting import equal_to, eventually

LOST = "site-lost-events"


async def test_a_loss_is_a_finding_until_it_is_dismissed_and_the_next_one_counts_alone(fleet):
    site = await fleet.sending_site(sales=1)
    for total, lost in ((2, 2), (5, 3)):
        await site.link.cut()
        await site.http.append("meter", *range(lost))
        await site.delete("meter", "force=true")
        await site.reconnect()
        finding = await fleet.finding(LOST)
        assert (finding["level"], finding["data"]["count"]) == ("warning", lost)
        assert [each["lost"] for each in await fleet.sites()] == [total]
        await command(*finding["remedy"].split("`")[1].split()[1:], "--url", fleet.centre.http.url)
        await fleet.centre.restart()
        await site.reconnect()
        assert await fleet.findings() == {}


async def test_an_output_that_is_set_again_neither_clears_a_loss_nor_hides_what_it_skips(fleet):
    site = await fleet.sending_site(sales=1)
    await site.link.cut()
    await site.http.append("meter", 1)
    await site.delete("meter", "force=true")
    await site.reconnect()
    await site.http.call("DELETE", "/v1/outputs/out")
    await site.sell(2)
    await site.connect(start="now")
    await site.sent()
    assert (await fleet.finding(LOST))["data"]["count"] == 1 + 2 * 2


async def test_parked_events_are_reported_and_become_lost_if_they_are_given_up(fleet):
    await fleet.centre.start(None, {"limits.depth": 4})
    site = await fleet.sending_site()
    await site.http.append("deep", 1, *[[[[[[[2]]]]]]] * 2)
    assert (await fleet.finding("site-parked"))["data"]["count"] == 2
    assert "append in parts" in str((await site.sent(parked=2))["warnings"])
    await command("output", "skip", "out", "--url", site.http.url)
    await eventually(fleet.findings, lambda found: ("site-parked", "k1/") not in found)
    assert (await fleet.finding(LOST))["data"]["count"] == 2


async def test_a_replay_ends_the_finding_of_parked_events(fleet):
    await fleet.centre.start(None, {"limits.depth": 4})
    site = await fleet.sending_site()
    await site.http.append("deep", [[[[[[2]]]]]])
    await fleet.finding("site-parked")
    await fleet.centre.restart()
    await command("output", "replay", "out", "--url", site.http.url)
    await eventually(fleet.findings, equal_to({}))


async def test_an_idle_site_tells_of_parked_events_that_were_removed(fleet, monkeypatch):
    monkeypatch.setattr(engine, "RECOUNT_S", 0.2)
    await fleet.centre.start(None, {"limits.depth": 4})
    site = await fleet.sending_site()
    await site.http.append("deep", [[[[[[2]]]]]])
    await fleet.finding("site-parked")
    await site.delete("deep", "force=true")
    await eventually(fleet.findings, lambda found: [*found] == [(LOST, "k1/")])


@pytest.mark.parametrize("how", ["restored", "rolled back", "empty"])
@pytest.mark.parametrize(
    ("removal", "lost"),
    [(None, 0), ("earlier", 0), ("deleted", 3), ("cut", 4), ("erased", 0), ("erased and deleted", 2)],
)
async def test_after_the_centre_went_back_a_site_counts_what_it_can_no_longer_send(
    fleet, tmp_path, how, removal, lost
):
    centre, spare = fleet.centre, await fleet.enter_async_context(Board(tmp_path / "spare"))
    site = await fleet.sending_site(sales=2)
    backup = await centre.back_up()
    await centre.aclose()
    await centre.copy_to(spare)
    await centre.restart()
    await site.sell(5)
    await site.sent()
    if removal == "cut":
        await keep(site.http, "till", 1)
        lost += 2 * (how == "empty")
    elif removal == "earlier":
        await site.delete("order-0")
        await keep(site.http, "till", 5)
        lost += 3 * (how == "empty")
    elif removal:
        await site.delete("order-2", f"hard={str('erased' in removal).lower()}")
        for number in (3, 4) if "deleted" in removal else ():
            await site.delete(f"order-{number}")
    await site.aclose()
    await centre.aclose()
    if how == "rolled back":
        await spare.copy_to(centre)
    await (centre.restart() if how == "rolled back" else centre.start(backup if how == "restored" else None))
    status = await site.reconnect()
    assert len(await fleet.events()) == 14 - lost - ("erased" in str(removal))
    assert (status["lost"], len(status["warnings"])) == (lost, bool(lost))
    assert [each["data"]["count"] for each in (await fleet.findings()).values()] == [lost] * bool(lost)


async def test_an_unsent_event_that_is_erased_is_no_loss_at_the_centre(fleet):
    site = await fleet.sending_site(sales=1)
    await site.link.cut()
    await site.sell()
    await site.delete("order-1", "hard=true")
    await site.reconnect()
    assert (await fleet.findings(), [each["lost"] for each in await fleet.sites()]) == ({}, [0])


async def test_a_restored_centre_says_that_it_has_not_heard_of_a_site_until_that_reports(fleet):
    site = await fleet.sending_site(sales=1)
    await site.link.cut()
    await fleet.centre.start(await fleet.centre.back_up())
    for is_unheard in (True, False):
        health = await fleet.centre.http.call("GET", "/v1/health")
        assert (b"sites-unheard" in health.body, bool((await fleet.sites())[0]["problems"])) == (
            is_unheard,
        ) * 2
        await site.reconnect()


@pytest.mark.parametrize("change", ["nothing", "its streams"])
async def test_a_centre_that_is_rolled_back_twice_under_an_idle_site_is_refilled(fleet, tmp_path, change):
    centre, spare = fleet.centre, await fleet.enter_async_context(Board(tmp_path / "spare"))
    site = await fleet.sending_site(sales=1)
    await centre.aclose()
    await centre.copy_to(spare)
    for sales in (2, 3, 4):
        await spare.copy_to(centre)
        await centre.restart()
        if sales == 4 and change == "its streams":
            await site.connect(exclude=["board-*"])
        await site.sell()
        await site.sent()
        assert len(await fleet.events()) == 2 * sales


async def test_a_second_restore_counts_no_loss_twice(fleet):
    site = await fleet.sending_site(sales=1)
    backup = await fleet.centre.back_up()
    await site.sell(3)
    await site.sent()
    await site.delete("order-2")
    for _ in range(2):
        await fleet.centre.start(backup)
        await site.reconnect()
        assert (await fleet.finding(LOST))["data"]["count"] == 1


async def lose_a_response(site):
    """Let the centre store 400 events, and keep the site from hearing of that."""
    await site.link.cut()
    await site.http.append("meter", *(str(hash((each, 1))) for each in range(400)))
    site.link.limit = 5_000
    site.link.loses_responses = True
    site.link.is_up = True
    await eventually(lambda: site.link.breaks)


async def test_a_lost_response_is_not_counted_twice(fleet):
    site = await fleet.sending_site(sales=1)
    backup = await fleet.centre.back_up()
    await lose_a_response(site)
    status = await site.reconnect()
    assert (status["transferred"], status["skipped"], (await fleet.sites())[0]["sent"]) == (0, 400, 402)
    await site.delete("order-0")
    await fleet.centre.start(backup)
    await site.reconnect()
    assert await fleet.findings() == {}


async def test_events_whose_response_was_lost_and_that_were_then_erased_hide_no_later_loss(fleet):
    site = await fleet.sending_site()
    await lose_a_response(site)
    await site.link.cut()
    backup = await fleet.centre.back_up()
    await site.delete("meter", "hard=true")
    await site.reconnect()
    await site.sell()
    await site.sent()
    await site.delete("order-0")
    await fleet.centre.start(backup)
    await site.reconnect()
    await fleet.finding(LOST)


async def test_a_loss_is_reported_without_its_size_if_events_were_sent_without_a_count(fleet, monkeypatch):
    site = await fleet.sending_site(sales=1)
    backup = await fleet.centre.back_up()
    with monkeypatch.context() as earlier_release:
        encoded = account.Account.encoded
        earlier_release.setattr(account.Account, "count", lambda *_, **__: None)
        earlier_release.setattr(account.Account, "encoded", lambda it, _checkpoint: encoded(it, 0))
        await site.reconnect()
        await site.sell(2)
        await site.sent()
        await site.aclose()
    await fleet.centre.start(backup)
    await site.link.cut()
    await (await site.restart()).delete("order-2")
    await site.reconnect()
    assert (await fleet.finding(LOST))["what"] == "site k1/ has removed events that this store may lack"


async def test_an_output_that_begins_among_removed_events_says_so_to_the_centre(fleet):
    site = await fleet.site("k1/")
    await site.sell(3)
    await keep(site.http, "till", 1)
    await site.connect()
    await fleet.finding(LOST)


async def test_a_loss_reaches_the_problem_alarm(fleet):
    site = await fleet.site("k1/")
    await site.link.cut()
    await site.connect()
    await site.sell()
    await site.delete("till", "force=true")
    await until_status(site.http, lost=1)
    site.link.repair()
    await fleet.finding(LOST)
    alarm = {"condition": {"kind": "problem", "warnings": True}, "for_ms": 0, "notify": []}
    assert (await fleet.centre.http.call("PUT", "/v1/alarms/sick", alarm)).status < 300
    await eventually(lambda: fleet.centre.http.call("GET", "/v1/alarms/sick"), lambda it: b"k1/" in it.body)
