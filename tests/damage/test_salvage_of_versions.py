"""A bank's database loses its end, and the journal still has later commands. No balance may be wrong in silence."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from shoal.config import Config
from shoal.errors import ConditionFailed, EventsLost, StreamTombstoned, WrongExpectedVersion
from shoal.model.time.corrections import Correction
from shoal.node.node import Node
from shoal.salvage import replay
from shoal.store.local import LocalStore
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    STREAM_EXISTS,
    Condition,
    Event,
    NewEvent,
    Query,
    QueryItem,
    StreamWrite,
)
from tests.damage.test_salvage_cases import age, change, file_of, put_root
from tests.damage.test_salvage_of_removals import wipe
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import commit, image, opened, small

pytestmark = pytest.mark.slow

ACCOUNTS = [f"account-{number:03}" for number in range(300)]
INTACT, OTHER, GONE = ACCOUNTS[0], ACCOUNTS[1], ACCOUNTS[-1]
"""The first two keep all their rows, and the last loses all."""
GAP = [None] * 10
"""The placeholders of an account's first ten deposits, as `Salvaged.amounts` returns them."""


@dataclass
class Account:
    balance: int = 0

    def apply(self, event: Event) -> None:
        self.balance += event.data["balance"]["$sum"]


def deposits(*amounts: int) -> list[NewEvent]:
    return [NewEvent("deposited", {"balance": {"$sum": amount}}) for amount in amounts]


@dataclass
class Salvaged:
    store: LocalStore
    document: dict[str, Any]

    @property
    def report(self) -> dict[str, Any]:
        return next(each for each in self.document["stores"] if each["name"] == "main")

    async def amounts(self, stream_id: str) -> list[int | None]:
        events = await self.store.streams.read(stream_id, allow_removed=True)
        return [None if each.lost else each.data["balance"]["$sum"] for each in events]

    async def require_refusal(self, stream_id: str) -> None:
        with pytest.raises(EventsLost):
            await self.store.aggregate(stream_id)
        with pytest.raises(EventsLost):
            await self.store.load(stream_id, Account)
        with pytest.raises(EventsLost):
            await self.store.decide(stream_id, Account, lambda _: deposits(1))


@dataclass
class Bank:
    """A running node whose accounts each have ten deposits of 10, which its journal has forgotten."""

    node: Node
    config: Config
    founded: Path
    stack: AsyncExitStack

    @property
    def store(self) -> LocalStore:
        return self.node.store("main")

    async def deposit(self, stream_id: str, expected: int, *amounts: int) -> None:
        await self.store.streams.append(stream_id, expected, deposits(*amounts))

    async def kill(self) -> Config:
        """Return a copy whose database lacks the commands of this test."""
        data_dir = self.config.data_dir
        killed = await asyncio.to_thread(image, data_dir, data_dir.with_name("killed"))
        await asyncio.to_thread(shutil.rmtree, killed / "db")
        await asyncio.to_thread(image, self.founded / "db", killed / "db")
        return small(killed)

    async def stop(self) -> Config:
        """Return the directory, whose database has the commands of this test."""
        await self.stack.aclose()
        return self.config

    async def salvage(self, damaged: Config | None = None, *options: str) -> Salvaged:
        damaged = damaged or truncated(await self.kill())
        target = damaged.data_dir.with_name(f"{damaged.data_dir.name}-new")
        document = json.loads(await command(damaged, target, "--json", *options))
        node = await self.stack.enter_async_context(opened(small(target)))
        return Salvaged(node.store("main"), document)


def truncated(config: Config) -> Config:
    os.truncate(file_of(config), 256 * 1024)
    return config


def without(config: Config, stream_id: str) -> Config:
    """Remove every trace of a stream from the database."""
    number = f"(SELECT id FROM stream WHERE name = '{stream_id}')"
    for table in ("event", "deletion", "deleted_id"):
        change(config, f"DELETE FROM {table} WHERE stream = {number}")
    change(config, f"DELETE FROM stream WHERE id = {number}; VACUUM")
    return config


async def command(damaged: Config, target: Path, *options: str) -> str:
    arguments = ("salvage", "--data-dir", str(damaged.data_dir), "--to", str(target), *options)
    result = await asyncio.to_thread(run, *arguments)
    assert result.exit_code == 7, result.output
    return result.stdout


@pytest.fixture(scope="module")
def founded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    async def found() -> None:
        async with opened(config) as node:
            for account in ACCOUNTS:
                await node.store("main").streams.append(account, NO_STREAM, deposits(*[10] * 10))
                await commit(node)  # so that the rows of the last accounts lie at the end of the file
            await age(node)

    config = small(tmp_path_factory.mktemp("bank") / "data")
    asyncio.run(found())
    return config.data_dir


@pytest.fixture
async def bank(founded: Path, tmp_path: Path) -> AsyncIterator[Bank]:
    config = small(await asyncio.to_thread(shutil.copytree, founded, tmp_path / "data"))
    async with AsyncExitStack() as stack:
        yield Bank(await stack.enter_async_context(opened(config)), config, founded, stack)


# -- commands that prove versions ----------------------------------------------------------------


async def test_the_versions_before_an_expected_one_get_placeholders(bank: Bank) -> None:
    await bank.deposit(GONE, 9, 11)
    await bank.deposit(GONE, 10, 12)
    await bank.deposit(INTACT, ANY_VERSION, 13)
    salvaged = await bank.salvage()
    assert await salvaged.amounts(GONE) == [*GAP, 11, 12]
    await salvaged.require_refusal(GONE)
    assert (await salvaged.store.aggregate(INTACT)).state == {"balance": 113}
    assert {"stream": GONE, "first": 0, "last": 9} in salvaged.report["lost"]
    assert (salvaged.report["moved"], salvaged.document["new_history"]) == ([], True)


async def test_an_append_that_the_database_had_applied_proves_its_versions_too(bank: Bank) -> None:
    unproven, deleted = ACCOUNTS[-3:-1]
    await bank.deposit(GONE, 9, 11, 12)
    await bank.deposit(unproven, ANY_VERSION, 13)
    await bank.deposit(deleted, 9, 14)
    await bank.store.streams.delete(deleted)
    salvaged = await bank.salvage(truncated(await bank.stop()))
    assert await salvaged.amounts(GONE) == [*GAP, None, None]
    await salvaged.require_refusal(GONE)
    assert unproven in salvaged.report["open_ended"]
    assert await salvaged.store.streams.get_version(deleted) == NO_STREAM


async def test_a_snapshot_that_covers_the_proven_versions_gives_the_right_balance(bank: Bank) -> None:
    await bank.deposit(GONE, 9, 11)
    await bank.store.snapshots.save(GONE, 10, {"balance": {"$sum": 111}})
    await bank.deposit(GONE, 10, 12)
    assert (await (await bank.salvage()).store.aggregate(GONE)).state == {"balance": 123}


@pytest.mark.parametrize("hard", [False, True])
async def test_a_delete_that_expects_a_lost_version_holds(bank: Bank, hard: bool) -> None:
    await bank.store.streams.delete(GONE, hard=hard, expected_version=9)
    with suppress(StreamTombstoned):
        await bank.deposit(GONE, NO_STREAM, 11)
    salvaged = await bank.salvage()
    if hard:
        with pytest.raises(StreamTombstoned):
            await salvaged.amounts(GONE)
    else:
        assert [each.version for each in await salvaged.store.streams.read(GONE)] == [10]
        assert await salvaged.store.load(GONE, Account) == Account(11)


async def test_a_cut_proves_versions_and_spares_the_events_that_have_moved(bank: Bank) -> None:
    await bank.deposit(GONE, ANY_VERSION, 11)
    await bank.store.streams.scavenge(GONE, before_version=5, require_snapshot=False)
    salvaged = await bank.salvage()
    assert await salvaged.amounts(GONE) == [11, *GAP[:5]]
    assert salvaged.report["moved"] == [GONE]


async def test_a_cut_holds_where_the_versions_are_proven(bank: Bank) -> None:
    await bank.deposit(GONE, 9, 11, 12)
    await bank.store.streams.scavenge(GONE, before_version=11, require_snapshot=False)
    assert await (await bank.salvage()).amounts(GONE) == [12]


async def test_an_append_to_a_stream_that_must_exist_proves_one_version(bank: Bank) -> None:
    await bank.deposit(GONE, STREAM_EXISTS, 11)
    salvaged = await bank.salvage()
    assert (await salvaged.amounts(GONE), salvaged.report["moved"]) == ([None, 11], [GONE])
    await salvaged.require_refusal(GONE)


async def test_a_second_salvage_notices_a_lost_stream_although_a_position_counts_twice(bank: Bank) -> None:
    await bank.store.streams.scavenge(INTACT, before_version=9, require_snapshot=False)
    await bank.deposit("small", NO_STREAM, 1, 2)
    await bank.node.drop_store("filler")
    await age(bank.node)
    config = await bank.stop()
    # The unknown stream's positions cannot be told from those that the cut has emptied, so all get placeholders.
    wipe(without(config, GONE), "event*")
    await bank.salvage(config)
    await bank.stop()
    config = small(config.data_dir.with_name("data-new"))
    async with opened(config) as node:
        await node.store("main").streams.append("small", 1, deposits(3))
        killed = small(await asyncio.to_thread(image, config.data_dir, config.data_dir.with_name("killed")))
    put_root(without(killed, "small"), "stream")
    assert await (await bank.salvage(killed)).amounts("small") == [None, None, 3]


async def test_a_backup_that_is_found_later_helps_with_the_damaged_directory(
    bank: Bank, tmp_path: Path
) -> None:
    backup = str((await back_up(bank.node, tmp_path / "backup")).path)
    await bank.deposit(GONE, 9, 11)
    await bank.salvage()
    await bank.stop()
    await (await bank.salvage(small(tmp_path / "killed-new"), "--backup", backup)).require_refusal(GONE)
    arguments = ("--data-dir", str(tmp_path / "killed"), "--to", str(tmp_path / "whole"), "--backup", backup)
    assert (await asyncio.to_thread(run, "salvage", *arguments)).exit_code == 0
    async with opened(small(tmp_path / "whole")) as node:
        assert await node.store("main").load(GONE, Account) == Account(111)
    assert not (tmp_path / "whole" / "salvage-report.json").exists()


# -- commands that prove no version --------------------------------------------------------------


@pytest.mark.parametrize("how", ["any", "after a delete", "skipping known events"])
async def test_a_stream_whose_versions_nothing_proves_is_named(bank: Bank, how: str) -> None:
    if how == "any":
        await bank.deposit(GONE, ANY_VERSION, 11)
    elif how == "after a delete":
        await bank.store.streams.delete(GONE)
        await bank.deposit(GONE, NO_STREAM, 11)
    else:
        await bank.store.streams.append(GONE, 9, deposits(11), skip_known=True)
    await bank.deposit(INTACT, ANY_VERSION, 12)
    salvaged = await bank.salvage()
    assert ((await salvaged.amounts(GONE))[-1], salvaged.report["moved"]) == (11, [GONE])


async def test_a_later_expected_version_holds_after_an_append_at_any_version(bank: Bank) -> None:
    await bank.deposit(GONE, ANY_VERSION, 11)
    await bank.deposit(GONE, 10, 12)
    salvaged = await bank.salvage()
    assert (await salvaged.amounts(GONE), salvaged.report["moved"]) == ([11, *GAP, 12], [GONE])
    await salvaged.require_refusal(GONE)


async def test_a_stream_that_may_have_lost_its_last_events_is_named(bank: Bank) -> None:
    salvaged = await bank.salvage()
    assert salvaged.report["open_ended"]
    assert INTACT not in salvaged.report["open_ended"]
    for page in (await salvaged.store.streams.list_page(count=1_000)).streams:
        with suppress(EventsLost):
            is_right = await salvaged.store.load(page.stream_id, Account) == Account(100)
            assert is_right or page.stream_id in salvaged.report["open_ended"]


async def test_a_stream_of_which_only_a_snapshot_is_left_is_named(bank: Bank) -> None:
    await bank.store.snapshots.save(GONE, 9, {"balance": {"$sum": 100}})
    assert GONE in (await bank.salvage(truncated(await bank.stop()))).report["open_ended"]


async def test_the_text_names_the_streams_and_the_saved_report_has_them_all(
    bank: Bank, tmp_path: Path
) -> None:
    for account in ACCOUNTS[-20:]:
        await bank.deposit(account, ANY_VERSION, 11)
    text = await command(truncated(await bank.kill()), tmp_path / "new")
    for account in ACCOUNTS[-20:]:
        assert f"  versions may have moved: stream {account}\n" in text
    file = tmp_path / "new" / "salvage-report.json"
    assert f"The full report is in {file}.\n" in text
    stores = json.loads(await asyncio.to_thread(file.read_bytes))["stores"]
    assert [name for store in stores for name in store["moved"]] == ACCOUNTS[-20:]


# -- appends that were refused, or are refused now -----------------------------------------------


@pytest.mark.parametrize("expected", [8, NO_STREAM])
async def test_a_transfer_that_may_have_been_refused_puts_the_intact_account_in_doubt(
    bank: Bank, expected: int
) -> None:
    transfer = [StreamWrite(GONE, expected, deposits(-5)), StreamWrite(INTACT, 9, deposits(5))]
    with pytest.raises(WrongExpectedVersion):
        await bank.store.streams.append_many(transfer)
    assert INTACT in (await bank.salvage()).report["moved"]


async def test_a_transfer_that_is_refused_now_names_both_accounts(bank: Bank) -> None:
    with pytest.raises(WrongExpectedVersion):
        await bank.deposit(GONE, 20, 1)
    await bank.store.streams.append_many(
        [StreamWrite(GONE, 9, deposits(-5)), StreamWrite(INTACT, 9, deposits(5))]
    )
    await bank.deposit(INTACT, 10, 12)
    salvaged = await bank.salvage()
    assert salvaged.report["moved"] == [INTACT, GONE]
    assert await salvaged.amounts(INTACT) == [*[10] * 10, None, 12]


async def test_an_append_that_a_doubtful_one_makes_fail_leaves_its_version_free(bank: Bank) -> None:
    append, head = bank.store.streams.append_many, bank.store.head
    query = Query((QueryItem(("deposited",)),))
    with pytest.raises(ConditionFailed):
        await append([StreamWrite(OTHER, 9, deposits(1))], Condition(query, head - 1))
    await append([StreamWrite(INTACT, 9, deposits(11))], Condition(query, head))
    await bank.deposit(INTACT, 10, 12)
    killed = await bank.kill()
    change(killed, f"DELETE FROM event WHERE position = {head}; VACUUM")
    salvaged = await bank.salvage(killed)
    assert salvaged.report["moved"] == [INTACT, OTHER]
    assert await salvaged.amounts(INTACT) == [*[10] * 10, None, 12]


async def test_a_stream_is_named_if_the_loser_of_a_race_may_stand_in_for_the_lost_winner(bank: Bank) -> None:
    await bank.deposit(INTACT, 9, 7777)
    with pytest.raises(WrongExpectedVersion):
        await bank.deposit(INTACT, 9, 1)
    killed = await bank.kill()
    segment = max(killed.data_dir.glob("journal/*.seg"))
    segment.write_bytes(segment.read_bytes().replace(b":7777", b":7778"))
    assert (await bank.salvage(killed)).report["moved"] == [INTACT]


async def test_a_mistaken_version_is_refused_again_where_no_loss_explains_it(bank: Bank) -> None:
    await bank.deposit(GONE, 9, 11)
    for account, expected in ((INTACT, 5), (OTHER, 50_000)):
        with pytest.raises(WrongExpectedVersion):
            await bank.deposit(account, expected, 1)
    salvaged = await bank.salvage()
    assert await salvaged.amounts(INTACT) == await salvaged.amounts(OTHER) == [10] * 10
    assert INTACT not in salvaged.report["moved"]


async def test_as_many_versions_get_placeholders_as_events_are_lost(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay, "_GAP_VERSIONS", 5)
    monkeypatch.setattr(replay, "_PLACEHOLDER_ROWS", 3)
    await bank.deposit(GONE, 9, 11)
    assert await (await bank.salvage()).amounts(GONE) == [*GAP, 11]


async def test_all_streams_share_the_limit_on_placeholders(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replay, "_GAP_VERSIONS", 10)
    for account in ACCOUNTS[-2:]:
        await bank.deposit(account, 9, 11)
    await bank.store.streams.append("mistaken", ANY_VERSION, deposits(1))
    with pytest.raises(WrongExpectedVersion):
        await bank.deposit("mistaken", 15, 1)
    salvaged = await bank.salvage(without(without(await bank.kill(), ACCOUNTS[-2]), GONE))
    assert (await salvaged.amounts(GONE), await salvaged.amounts("mistaken")) == ([*GAP, 11], [1, None])


@pytest.mark.parametrize("deleted", [False, True])
async def test_too_many_missing_versions_leave_one_placeholder_and_a_named_stream(
    bank: Bank, monkeypatch: pytest.MonkeyPatch, deleted: bool
) -> None:
    monkeypatch.setattr(replay, "_GAP_VERSIONS", 5)
    streams = bank.store.streams
    await bank.deposit(GONE, 9, *[1] * 90)
    for account in (INTACT, GONE):  # Retention explains the free positions, so that few events count as lost.
        await streams.scavenge(account, keep_versions=1, require_snapshot=False)
    await bank.node.drop_store("filler")
    await age(bank.node)
    async with opened(await bank.stop()) as bank.node:
        await bank.deposit(GONE, 99, 11)
        if deleted:
            await bank.store.streams.delete(GONE, expected_version=100)
        data_dir = bank.config.data_dir
        killed = small(await asyncio.to_thread(image, data_dir, data_dir.with_name("killed")))
    salvaged = await bank.salvage(without(killed, GONE))
    assert salvaged.report["moved"] == [GONE]
    if deleted:
        assert await salvaged.store.streams.get_version(GONE) == NO_STREAM
    else:
        assert (await salvaged.amounts(GONE), salvaged.report["exported"] > 0) == ([None], True)


# -- positions after the placeholders ------------------------------------------------------------


async def test_conditions_and_corrections_mean_the_same_events_after_the_placeholders(bank: Bank) -> None:
    store = bank.store
    await bank.deposit(GONE, 9, 11)
    first = store.head
    query = Query((QueryItem(("deposited",)),))
    await store.streams.append_many([StreamWrite(INTACT, 9, deposits(12))], Condition(query, first))
    with pytest.raises(ConditionFailed):
        await store.streams.append_many([StreamWrite(OTHER, 9, deposits(13))], Condition(query, first))
    await store.corrections.add(Correction("late", first, first + 1, -1_000))
    salvaged = await bank.salvage()
    assert (await salvaged.amounts(INTACT), await salvaged.amounts(OTHER)) == ([*[10] * 10, 12], [10] * 10)
    assert [(each.first, each.last) for each in salvaged.store.corrections.all] == [(first + 10, first + 11)]
    assert salvaged.report["moved"] == []


async def test_a_consumer_that_was_ahead_gets_the_placeholders(bank: Bank) -> None:
    await bank.store.subscriptions.create("stream", GONE, "mail")
    await bank.deposit(GONE, 9, 11)
    await bank.store.subscriptions.reset("mail", bank.store.head)
    (first,) = await (await bank.salvage()).store.subscriptions.pull("mail", 1)
    assert (first.version, first.lost) == (0, True)
