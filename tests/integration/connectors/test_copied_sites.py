"""Tests that two copies of a site never share a receipt, and that a site keeps its own through restarts."""

from __future__ import annotations

import asyncio
import threading

import pytest

from shoal.features.connectors import running_connector
from shoal.model.receipts import MAX_ASKED, PROGRESS, RECEIPTS
from shoal.store.local import LocalStore
from tests.support.copied_sites import WAYS, copy_and_restore
from tests.support.fakes.output_target import until_status
from tests.support.fixtures import tokens
from tests.support.sites import Board, hurry_and_forget, keep, readings

pytestmark = pytest.mark.slow


@pytest.fixture
async def centre(tmp_path, monkeypatch):
    hurry_and_forget(monkeypatch)
    async with Board(tmp_path / "centre") as board:
        yield await board.start()


@pytest.fixture
async def barn(tmp_path, centre):
    async with Board(tmp_path / "barn") as board:
        yield await board.start()


@pytest.fixture
async def shed(tmp_path, centre):
    async with Board(tmp_path / "shed") as board:
        yield board


async def restore_in_place(centre, backup):
    await centre.start(backup, {"listen": centre.http.url.removeprefix("http://")})


async def start(site):
    await until_status((await site.restart()).http, state="running", lag=0)


@pytest.mark.parametrize("way", WAYS)
async def test_both_copies_refill_a_restored_centre(barn, shed, centre, way):
    async def restore(backup):
        return (await centre.start(backup)).http

    await copy_and_restore(barn, shed, centre.http, restore, way)


async def test_a_copy_that_first_starts_after_the_centres_restore_hides_nothing(barn, shed, centre):
    await barn.send_to(centre.http)
    await barn.measure(1)
    await barn.copy_to(shed)
    backup = await centre.back_up()
    await barn.measure(2, 3)
    await barn.aclose()
    await restore_in_place(centre, backup)
    await start(shed)
    await shed.measure(*range(9), stream="shed")
    await start(barn)
    await barn.measure(4)
    assert await readings(centre.http) == [1, 2, 3, 4]


async def test_events_that_a_copy_gets_before_its_output_starts_are_not_taken_for_the_originals(
    barn, shed, centre, monkeypatch
):
    await barn.send_to(centre.http)
    await barn.measure(1)
    await barn.copy_to(shed)
    await barn.measure(2, 3)
    backup, appended, create = await centre.back_up(), threading.Event(), running_connector.create
    monkeypatch.setattr(running_connector, "create", lambda *given: appended.wait(10) and create(*given))
    await (await shed.restart()).http.append("shed", 1, 2, 3)
    appended.set()
    await shed.measure(4, stream="shed")
    await shed.send_to((await centre.start(backup)).http)
    assert await readings(centre.http, "shed") == [1, 2, 3, 4]


@pytest.mark.parametrize("change", ["token", "prefix"])
async def test_a_copy_that_is_set_again_does_not_go_by_the_originals_receipt(barn, shed, centre, change):
    first, second = [await tokens.add(centre.data_dir, "admin") for _ in range(2)]
    address = {"listen": centre.http.url.removeprefix("http://")}
    await barn.send_to((await centre.restart(address)).http, first)
    await barn.measure(1)
    await barn.copy_to(shed)
    await centre.aclose()
    await shed.restart()
    fields = (
        {"token": first, "prefix": "b/", "start": "beginning"} if change == "prefix" else {"token": second}
    )
    await asyncio.gather(shed.send_to(centre.http, **fields), centre.restart(address))
    await barn.measure(*range(9))
    backup = await centre.back_up(headers=tokens.bearer(first))
    await shed.measure(1, 2, stream="shed")
    await shed.send_to((await centre.start(backup)).http, **fields)
    assert await readings(centre.http, fields.get("prefix", "") + "shed") == [1, 2]


async def test_restarts_before_and_after_the_centres_backup_store_nothing_twice(barn, centre):
    await barn.send_to(centre.http)
    last = 3 + 2 * MAX_ASKED
    for value in range(last):
        await barn.restart()
        await barn.measure(value)
        if value == MAX_ASKED:
            await keep(centre.http, "meter", 1)
            backup = await centre.back_up()
    await barn.send_to((await centre.start(backup)).http)
    assert await readings(centre.http) == [*range(MAX_ASKED, last)]


@pytest.mark.parametrize("is_noticed", [False, True])
async def test_a_site_that_was_rolled_back_does_not_take_its_new_events_for_the_lost_ones(
    barn, shed, centre, monkeypatch, is_noticed
):
    await barn.send_to(centre.http)
    await barn.measure(1, 2)
    await barn.copy_to(shed)
    await barn.measure(3, 4, 5)
    await barn.aclose()
    await keep(centre.http, "meter", 1)
    backup = await centre.back_up()
    await start(shed)
    await shed.measure(6)
    if is_noticed:
        history, own = LocalStore.history.fget, (await shed.http.call("GET", "/v1/events")).headers
        renewed = {own["Shoal-History"]: "another"}
        monkeypatch.setattr(LocalStore, "history", property(lambda it: renewed.get(history(it), history(it))))
    await shed.measure(7, 8, 9)
    assert await readings(centre.http) == [5, 6, 7, 8, 9]
    await shed.send_to((await centre.start(backup)).http)
    assert await readings(centre.http) == [5, 6, 7, 8, 9]


async def test_a_site_that_is_restored_after_the_centre_does_not_repeat_the_refill(barn, centre):
    await barn.send_to(centre.http)
    await barn.measure(1)
    backup = await centre.back_up()
    await barn.measure(2, 3, 4)
    own = await barn.back_up()
    await barn.send_to((await centre.start(backup)).http)
    await barn.measure(5)
    await keep(centre.http, "meter", 1)
    await (await barn.start(own)).send_to(centre.http)
    assert await readings(centre.http) == [5]


async def test_of_copies_that_ask_for_a_lease_at_once_only_one_gets_it(centre):
    async def post(lease, given=""):
        headers = {PROGRESS: f"0123456789abcdef={lease}:0", RECEIPTS: given}
        return await centre.http.call("POST", "/v1/copies", {"events": []}, headers=headers)

    given = (await post(100)).headers[RECEIPTS]
    replies = await asyncio.gather(*(post(lease, given) for lease in range(5)))
    assert sorted(each.status for each in replies) == [200, 503, 503, 503, 503]
