"""Tables continue after a restore that has left their past unchanged, and otherwise stay as they are."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

import shoal
from shoal import EventFilter
from shoal.config import Config
from shoal.errors import BeginningRemoved, OtherHistory, OtherRevision, ShoalError
from shoal.storage.backups.selection import select
from shoal.storage.disk.marked import MARKER
from shoal_host.local import service, service_restore
from tests.support.fixtures.http_node import running_node
from tests.support.ledger import ACCOUNTS, book, followed, ledger, seen
from tests.support.processes.shoald import Shoald
from tests.support.restored_ledger import assert_continues, assert_refused, command, with_a_past
from tests.support.waiting import containing, equal_to, eventually

pytestmark = pytest.mark.slow


class Site:
    """A node that moves into a new data directory with each restore."""

    def __init__(self, root, running):
        self.root = root
        self._running = running
        self._moves = 0

    async def start(self, values=None):
        self.node = await self._running.enter_async_context(running_node(self._data_dir, values))
        self.store = await self.connect("main")

    async def connect(self, name):
        return await self._running.enter_async_context(shoal.connect(self.node.url, store=name))

    async def create(self, name):
        assert (await self.node.call("PUT", f"/v1/stores/{name}")).status == 201
        return await self.connect(name)

    async def drop(self, name):
        assert (await self.node.call("DELETE", f"/v1/stores/{name}")).status < 300

    async def back_up(self, name, *options):
        await command("backup", self.root / name, "--url", self.node.url, *options)
        return self.root / name

    async def restore(self, *arguments):
        await self._running.aclose()
        self._moves += 1
        await command("restore", *arguments, "--data-dir", self._data_dir)
        await self.start()

    async def move(self):
        await self.restore(await self.back_up(f"move-{self._moves}.shoal"))

    @property
    def _data_dir(self):
        return self.root / f"data-{self._moves}"


@pytest.fixture
async def site(tmp_path):
    async with AsyncExitStack() as running:
        await (made := Site(tmp_path, running)).start()
        yield made


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk" / MARKER).touch()
    return tmp_path / "disk"


async def kinds_in(disk):
    """The kinds of the files that a restore of the directory reads."""
    paths = await asyncio.to_thread(lambda: select(disk).paths)
    return [kind for path in paths for kind in ("full", "day", "round") if kind in path.name]


# -- tables that continue ------------------------------------------------------------------------


@pytest.mark.parametrize("behind", [0, 2])
async def test_tables_continue_after_a_move_with_one_warning(site, behind, caplog):
    applied = await with_a_past(site.store, projection := ledger())
    for _ in range(behind):
        applied += await book(site.store)
    await site.move()
    await assert_continues(site.store, projection, applied)
    assert caplog.text.count("'ledger' continues at position") == 1


async def test_a_restore_says_how_far_it_has_taken_over_each_former_history(site):
    ends = {"0" * 16: None}
    for _ in range(3):
        (last,) = await book(site.store)
        ends[site.store.history] = last
        backup = await site.back_up(f"{last}.shoal")
        await book(site.store, count=2)
        await site.restore(backup)
    await book(site.store)
    for history, last in ends.items():
        with pytest.raises(OtherHistory) as refused:
            await site.store.streams.read_events(ACCOUNTS, 0, history=history)
        assert refused.value.shared_through == last


async def test_tables_continue_from_the_last_increment(site):
    full = await site.back_up("full.shoal")
    await book(site.store, "visits")
    monday = await site.back_up("monday.shoal", "--after", full)
    applied = await with_a_past(site.store, projection := ledger())
    await site.restore(full, monday, await site.back_up("tuesday.shoal", "--after", monday))
    await assert_continues(site.store, projection, applied)


async def test_tables_continue_in_stores_that_only_rounds_have_created(tmp_path, disk):
    projections = {"main": ledger(), "shop": ledger()}
    async with AsyncExitStack() as running:
        site = Site(tmp_path, running)
        await site.start({"backup_dir": str(disk), "backup_every": 1})
        await eventually(lambda: kinds_in(disk), containing("full"), ignoring=ShoalError)
        applied = {"main": await with_a_past(site.store, projections["main"])}
        applied["shop"] = await with_a_past(await site.create("shop"), projections["shop"])
        await site.restore(disk)
        assert set((await kinds_in(disk))[1:]) == {"round"}
        for name, projection in projections.items():
            await assert_continues(await site.connect(name), projection, applied[name])


async def test_going_back_in_time_continues_only_the_tables_of_that_time(site, disk):
    await site.back_up(disk)
    applied = await with_a_past(site.store, earlier := ledger())
    await site.back_up(disk)
    until_us = await asyncio.to_thread(lambda: select(disk).made_us)
    await book(site.store)
    await site.store.project(later := ledger())
    await site.back_up(disk)
    await site.restore(disk, "--until", until_us)
    await assert_continues(site.store, earlier, applied)
    await assert_refused(site.store, later, "Restore a later backup")
    await site.restore(disk)
    await assert_continues(site.store, later, await seen(later))


async def test_a_follower_continues_by_itself_after_a_restore_in_place(tmp_path, monkeypatch):
    units = Path(service.__file__).with_name("units")
    await asyncio.to_thread(shutil.copytree, units, tmp_path / "etc/systemd/system")
    (tmp_path / "var/lib").mkdir(parents=True)
    node, loop = Shoald(tmp_path / "var/lib/shoal"), asyncio.get_running_loop()

    def systemctl(_restore, action):
        asyncio.run_coroutine_threadsafe(getattr(node, action)(), loop).result()

    monkeypatch.setattr(service_restore.ServiceRestore, "_systemctl", systemctl)
    try:
        await node.start()
        async with shoal.connect(node.url) as store:
            applied = await with_a_past(store, projection := ledger())
            async with followed(store, projection):
                for backup in (tmp_path / "monday.shoal", tmp_path / "tuesday.shoal"):
                    former = store.history
                    await command("backup", backup, "--url", node.url)
                    await command("restore", backup, "--service", "--root", tmp_path, "--yes")
                    async with shoal.connect(node.url) as writer:
                        applied += await book(writer)
                        assert writer.history != former
                    await eventually(lambda: seen(projection), equal_to(applied))
    finally:
        await node.close()


async def test_tables_continue_after_two_moves_without_a_call_between_them(site):
    applied = await with_a_past(site.store, projection := ledger())
    for _ in range(2):
        await site.move()
        applied += await book(site.store)
    await assert_continues(site.store, projection, applied)


async def test_an_embedded_store_continues_from_its_own_backups(tmp_path, disk):
    async with shoal.open(data_dir=tmp_path / "old", config=Config(backup_dir=disk)) as store:
        applied = await with_a_past(store, projection := ledger())
    await command("restore", disk, "--data-dir", tmp_path / "new")
    async with shoal.open(data_dir=tmp_path / "new") as store:
        await assert_continues(store, projection, applied)


@pytest.mark.parametrize("into", ["file", "disk"])
async def test_each_store_continues_only_its_own_tables(site, disk, into):
    main, dropped, recreated = ledger(), ledger(), ledger()
    await with_a_past(await site.create("shop"), dropped)
    await site.back_up(disk)
    await site.drop("shop")
    in_shop = await with_a_past(await site.create("shop"), recreated)
    in_main = await with_a_past(site.store, main)
    await site.restore(await site.back_up(into))
    shop = await site.connect("shop")
    for store, projection in ((shop, dropped), (shop, main), (site.store, recreated)):
        await assert_refused(store, projection, "restored, recovered or replaced")
    await assert_continues(shop, recreated, in_shop)
    await assert_continues(site.store, main, in_main)


# -- a change of the code together with the move -------------------------------------------------

CHANGES = pytest.mark.parametrize("change", ["revision", "replaces"])


def changed(projection, change):
    """The next code. The ledger has one table, so a successor's build empties it as a rebuild does."""
    if change == "revision":
        return replace(projection, revision=2)
    return replace(projection, name="ledger_2", replaces="ledger")


@CHANGES
async def test_the_first_call_after_a_move_may_build_without_the_streams_that_may_be_forgotten(site, change):
    await with_a_past(site.store, projection := ledger(may_forget="account-gone"))
    await site.move()
    stored = [event.position for event in await site.store.streams.read("account-ada")]
    await assert_continues(site.store, changed(projection, change), stored)


@CHANGES
async def test_a_move_does_not_let_a_build_lose_a_deleted_stream(site, change):
    applied = await with_a_past(site.store, projection := ledger())
    await site.move()
    await assert_refused(site.store, changed(projection, change), "has deleted", BeginningRemoved)
    await assert_continues(site.store, projection, applied)


async def test_the_first_call_after_a_move_may_add_only_types_that_the_tables_have_not_passed(site):
    def selecting(*types):
        return replace(projection, selection=EventFilter(("booked", *types)))

    projection = ledger(selection=EventFilter(("booked",)))
    await book(site.store, event_type="opened")
    applied = await with_a_past(site.store, projection)
    applied += await book(site.store, event_type="refunded")
    await site.move()
    await assert_refused(site.store, selecting("opened"), "passed the event 'opened'", OtherRevision)
    await site.move()
    await assert_continues(site.store, selecting("refunded"), applied)


# -- tables that stay as they are ----------------------------------------------------------------


@pytest.mark.parametrize("change", [None, "revision", "replaces"])
async def test_tables_ahead_of_the_backup_are_refused_even_once_the_store_has_passed_them(site, change):
    await with_a_past(site.store, projection := ledger(may_forget="account-gone"))
    backup = await site.back_up("monday.shoal")
    (lost,) = await book(site.store)
    await site.store.project(projection)
    await site.restore(backup)
    for _ in range(2):
        await assert_refused(
            site.store,
            changed(projection, change) if change else projection,
            f"ends at position {lost - 1}, but its tables have reached {lost}",
        )
        await book(site.store, count=2)
        await site.move()


@pytest.mark.parametrize("may_forget", [(), "account-back"])
async def test_a_stream_that_has_come_back_stops_the_tables_until_it_is_deleted_again(site, may_forget):
    await book(site.store, "account-back", 2)
    applied = await book(site.store)
    backup = await site.back_up("monday.shoal")
    await site.store.streams.delete("account-back")
    await site.store.project(projection := ledger(may_forget=may_forget))
    await site.restore(backup)
    await assert_refused(site.store, projection, r"brought back 2 events.*delete them again")
    await site.store.streams.delete("account-back")
    await assert_continues(site.store, projection, applied)


async def test_an_erased_stream_does_not_hide_another_that_has_come_back(site):
    await book(site.store, "account-back", 2)
    await book(site.store, "account-gone", 2)
    backup = await site.back_up("monday.shoal")
    await site.store.streams.delete("account-back")
    await site.store.project(projection := ledger(may_forget="account-gone"))
    await site.restore(backup)
    await site.store.streams.delete("account-gone")
    await assert_refused(site.store, projection, "brought back 2 events")


async def test_an_import_of_the_same_events_is_no_restore(site, tmp_path):
    await book(site.store, count=3)
    await site.store.project(projection := ledger())
    await command("export", tmp_path / "all.jsonl", "--url", site.node.url)
    async with running_node(tmp_path / "other") as node, shoal.connect(node.url) as store:
        await command("import", tmp_path / "all.jsonl", "--url", node.url)
        assert [event.position for event in await store.streams.read_all()] == await seen(projection)
        await assert_refused(store, projection, "only in the restored backup")
