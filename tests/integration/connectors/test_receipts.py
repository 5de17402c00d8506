"""Tests that an output continues where a restored centre ends, and says so if it cannot fill the gap."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from random import Random

import pytest

from shoal.features.connectors.outputs import engine
from shoal.model.receipts import PROGRESS, RECEIPTS
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures import tokens
from tests.support.fixtures.http_node import running_node
from tests.support.sites import Board, command, hurry_and_forget, keep, readings
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

SENDER = "0123456789abcdef"


@pytest.fixture
async def centre(tmp_path, monkeypatch):
    hurry_and_forget(monkeypatch)
    async with Board(tmp_path / "centre") as board:
        yield await board.start()


@pytest.fixture
async def site(tmp_path, centre):
    async with Board(tmp_path / "site") as board:
        yield await board.start()


async def backed_up_at_4_of_6(site, centre, **fields):
    await site.send_to(centre.http, **fields)
    await site.measure(1, 2, 3, 4)
    await keep(centre.http, "meter", 1)
    backup = await centre.back_up()
    await site.measure(5, 6)
    return backup


async def add_token(centre, *grants):
    """Create a token, and wait until the node has read it."""
    token = await tokens.add(centre.data_dir, *grants)
    read = partial(centre.http.call, "GET", "/v1/events")
    await eventually(read, lambda reply: reply.status == 401)
    await eventually(partial(read, headers=tokens.bearer(token)), lambda reply: reply.status != 401)
    return token


async def set_by_command(site, centre, *options):
    return await command("output", "set", "out", f"shoal+{centre.http.url}", "--url", site.http.url, *options)


@pytest.mark.parametrize("start", ["beginning", "now"])
async def test_a_centre_with_a_new_address_and_new_tokens_gets_only_what_it_lacks_each_time(
    site, centre, start
):
    backup = await backed_up_at_4_of_6(site, centre, start=start)
    for last in (6, 7, 8):
        await centre.start(backup)
        token = await add_token(centre, "admin")
        assert (await site.send_to(centre.http, token, start=start))["warnings"] == []
        assert await readings(centre.http, headers=tokens.bearer(token)) == [*range(4, last + 1)]
        backup = await centre.back_up(headers=tokens.bearer(token))
        await site.measure(last + 1)


async def test_an_idle_site_writes_nothing_and_refills_a_centre_that_was_restored_in_place(
    site, centre, monkeypatch
):
    monkeypatch.setattr(engine, "CONFIRM_S", 0.02)
    backup = await backed_up_at_4_of_6(site, centre)
    await centre.start(backup, {"listen": centre.http.url.removeprefix("http://")})
    await until_status(site.http, transferred=8, lag=0, state="running")
    assert await readings(centre.http) == [4, 5, 6]
    before = [(await each.back_up()).foot.index for each in (site, centre)]
    await asyncio.sleep(0.2)
    assert [(await each.back_up()).foot.index for each in (site, centre)] == before


async def test_an_empty_centre_in_between_gets_everything_and_does_not_spoil_the_receipt(site, centre):
    backup = await backed_up_at_4_of_6(site, centre)
    await site.send_to((await centre.start()).http)
    assert await readings(centre.http) == [1, 2, 3, 4, 5, 6]
    await site.send_to((await centre.start(backup)).http)
    assert await readings(centre.http) == [4, 5, 6]


@pytest.mark.parametrize("first", [{"stream_pattern": "door"}, {"start": "now"}, {"prefix": "a/"}])
async def test_a_receipt_for_another_selection_skips_nothing(site, centre, first):
    await site.http.append("meter", 1)
    await site.send_to(centre.http, **first)
    await site.measure(2, stream="door")
    backup = await centre.back_up()
    for _ in range(2):
        await site.send_to((await centre.start(backup)).http, start="beginning")
        assert await readings(centre.http) == [1]


@pytest.mark.parametrize("how", ["replayed", "sent to an empty centre", "replayed to an empty centre"])
async def test_an_event_that_was_parked_at_the_time_of_the_backup_is_not_skipped(site, centre, how):
    await site.send_to((await centre.start(None, {"limits.depth": 4})).http)
    await site.measure(1, deep := [[[[[[2]]]]]], 3)
    backup = await centre.back_up()
    if how == "replayed":
        assert (await site.send_to((await centre.start(backup)).http))["parked"] == 1
        await site.http.call("POST", "/v1/subscriptions/$output:out/parked/replay")
    else:
        await centre.aclose()
        if how.startswith("replayed"):
            await site.http.append("door", 1)
            await until_status(site.http, state="failing")
            await site.http.call("POST", "/v1/subscriptions/$output:out/parked/replay")
        await site.send_to((await centre.start()).http)
    await until_status(site.http, parked=0, lag=0)
    await site.send_to((await centre.start(backup)).http)
    assert await readings(centre.http) == [1, 3, deep]


async def test_a_restored_site_does_not_take_its_new_events_for_those_that_had_their_positions(site, centre):
    await site.send_to(centre.http)
    await site.measure(1, 2, 3)
    await keep(centre.http, "meter", 1)
    own, early = await site.back_up(), await centre.back_up()
    await site.measure(4, 5)
    late = await centre.back_up()
    await (await site.start(own)).measure(6, 7, 8)
    assert (await site.send_to((await centre.start(late)).http))["warnings"] == []
    assert await readings(centre.http) == [3, 4, 5, 6, 7, 8]
    (warning,) = (await site.send_to((await centre.start(early)).http))["warnings"]
    assert "sent before its own restore" in warning
    assert await readings(centre.http) == [3, 6, 7, 8]


@pytest.mark.parametrize("seed", range(3))
async def test_after_any_restores_the_centre_has_each_of_the_sites_events_once(site, centre, seed):
    random, removed = Random(seed), []
    await site.send_to(centre.http)
    own, central = [await site.back_up()], [(await centre.back_up(), removed)]
    for step in range(0, 24, 3):
        await site.measure(step, step + 1, step + 2)
        removed = removed + (await readings(centre.http))[:-1]
        await keep(centre.http, "meter", 1)
        own.append(await site.back_up())
        central.append((await centre.back_up(), removed))
        if random.random() < 0.6:
            backup, removed = random.choice(central)
            await centre.start(backup)
        if random.random() < 0.4:
            await site.start(random.choice(own))
        await site.send_to(centre.http)
        stored = removed + await readings(centre.http)
        assert {stored.count(each) for each in await readings(site.http)} <= {1}


async def test_a_token_cannot_move_the_receipt_of_another(centre):
    barn, shop = [await add_token(centre, "append") for _ in range(2)]

    async def post(token, headers):
        return await centre.http.call(
            "POST", "/v1/copies", {"events": []}, headers=tokens.bearer(token) | headers
        )

    receipt = (await post(barn, {PROGRESS: f"{SENDER}=1:5"})).headers[RECEIPTS]
    for sender in (SENDER, *(f"{number:014x}ef" for number in range(20))):
        assert (await post(shop, {PROGRESS: f"{sender}=1:99"})).status == 200
    assert (await post(barn, {RECEIPTS: receipt.split("=")[0]})).headers[RECEIPTS] == receipt
    assert (await post(shop, {PROGRESS: receipt})).status == 400
    refusal = await post(barn, {PROGRESS: f"{SENDER}=1:60", RECEIPTS: f"{receipt}0"})
    assert (refusal.status, "rolled back" in refusal.json["detail"]) == (503, True)


@pytest.mark.parametrize(("kept", "warns"), [(2, False), (1, True)])
async def test_going_back_warns_only_if_the_centre_lacks_a_removed_event(site, centre, kept, warns):
    backup = await backed_up_at_4_of_6(site, centre, stream_pattern="m*")
    await site.http.append("other", 1, 2)
    await keep(site.http, "other", 1)
    await keep(site.http, "meter", kept)
    said = await set_by_command(site, await centre.start(backup), "--stream", "m*")
    assert ("removed here after position 4, in 'meter'." in said) == warns
    await until_status(site.http, lag=0)
    assert await readings(centre.http) == [4, *[5, 6][-kept:]]
    await site.start(await site.back_up())
    assert len((await until_status(site.http, state="running"))["warnings"]) == warns


async def test_a_start_among_removed_events_warns_for_any_target_and_a_missing_prefix_is_only_noted(
    site, centre
):
    await site.http.append("meter", 1, 2)
    await keep(site.http, "meter", 1)
    assert await set_by_command(site, centre, "--from", "now", "--prefix", "a/") == ""
    said = await set_by_command(site, centre, "--replace", "--from", "beginning")
    assert "warning: the target may lack events that were removed here, in 'meter'" in said
    assert "without a prefix" in said
    assert "prefix" not in str((await site.http.call("GET", "/v1/outputs/out")).json["status"])
    assert "warning" not in await set_by_command(
        site, centre, "--stream", "door", "--prefix", "b/", "--from", "beginning"
    )
    await set_output(site.http, "mqtt://127.0.0.1:1")
    assert len((await until_status(site.http, lag=1))["warnings"]) == 1


async def test_a_later_event_that_is_offered_first_gets_no_receipt(site, centre, monkeypatch):
    token, admin = await add_token(centre, "append", ["door"]), await add_token(centre, "admin")
    await site.send_to(centre.http, token)
    look_ahead, accepted = engine.Output._look_ahead, asyncio.Event()

    async def and_hang(*arguments):
        await look_ahead(*arguments)
        accepted.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(engine.Output, "_look_ahead", and_hang)
    await site.http.append("meter", 1)
    await until_status(site.http, state="failing")
    await site.http.append("door", 2)
    await accepted.wait()
    backup = await centre.back_up(headers=tokens.bearer(admin))
    await site.send_to(centre.http, admin)
    await site.send_to((await centre.start(backup)).http)
    assert await readings(centre.http) == [1]


async def test_the_sites_backup_fills_the_gap_of_which_the_output_has_warned(site, centre):
    backup = await backed_up_at_4_of_6(site, centre)
    own = await site.back_up()
    await keep(site.http, "meter", 1)
    assert (await site.send_to((await centre.start(backup)).http))["warnings"]
    await site.start(own)
    assert (await site.send_to(centre.http))["warnings"] == []
    assert await readings(centre.http) == [4, 6, 5]


async def test_a_replay_that_is_refused_again_does_not_spoil_the_receipt(site, centre):
    await centre.start(None, {"limits.depth": 4})
    await site.http.append("door", [[[[[[0]]]]]])
    backup = await backed_up_at_4_of_6(site, centre)
    await site.http.call("POST", "/v1/subscriptions/$output:out/parked/replay")
    await site.measure(7)
    assert (await site.send_to((await centre.start(backup)).http))["parked"] == 1
    assert await readings(centre.http) == [4, 5, 6, 7]


async def test_a_centre_whose_files_were_rolled_back_is_refilled(site, centre, tmp_path):
    await site.send_to(centre.http)
    await site.measure(1, 2)
    await centre.aclose()
    await asyncio.to_thread(shutil.copytree, centre.data_dir, tmp_path / "copy")
    address = {"listen": centre.http.url.removeprefix("http://")}
    async with running_node(centre.data_dir, address):
        await site.measure(3, 4)
    async with running_node(tmp_path / "copy", address) as node:
        await site.measure(5)
        assert await readings(node) == [1, 2, 3, 4, 5]


async def test_a_time_limit_keeps_the_receipts(site, centre):
    backup = await backed_up_at_4_of_6(site, centre)
    await site.send_to((await centre.start(backup)).http, retention_hold_max_ms=60_000)
    assert await readings(centre.http) == [4, 5, 6]
