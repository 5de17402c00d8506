"""What becomes of a projection's tables when `shoal salvage` loses one of their events."""

from __future__ import annotations

import asyncio
import json
import shutil
from dataclasses import replace

import pytest

import shoal
from shoal.errors import BeginningRemoved, EventsLost
from tests.damage.test_salvage_cases import age
from tests.support.damage.bits import flip
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import commit, image, opened, small
from tests.support.ledger import book, ledger
from tests.support.restored_ledger import assert_continues, assert_refused, command

pytestmark = pytest.mark.slow

DOOMED = 7_654_321
"""The cents of the event that is damaged, by which it is found in the files."""
MARK = b"%d" % DOOMED
NO_RESTORE = "restored, recovered or replaced"


async def salvaged(data_dir, *options, code=7):
    """Return the new directory, and whether it has a new history."""
    new = data_dir.with_name("salvaged")
    report = json.loads(
        await command("salvage", "--data-dir", data_dir, "--to", new, "--json", *options, code=code)
    )
    return new, report["new_history"]


async def fill(node, projection):
    """Build the tables from three events, and make the journal forget them. The second is `DOOMED`."""
    store = node.store("main")
    for cents in (1, DOOMED, 1):
        await book(store, cents=cents)
    await store.project(projection)
    await age(node)


@pytest.fixture
def old(tmp_path):
    return tmp_path / "old"


async def test_tables_that_have_passed_a_placeholder_keep_its_event_and_are_not_rebuilt(old):
    async with opened(small(old)) as node:
        await fill(node, projection := ledger())
    flip(old, "db/*/main-*.db", MARK)
    new, has_new_history = await salvaged(old)
    assert not has_new_history
    async with shoal.open(data_dir=new) as store:
        assert [event.lost for event in await store.streams.read("account-ada")] == [False, True, False]
        await assert_continues(store, projection, [1, 2, 3])
        for allow_removed in (False, True):
            following = replace(projection, allow_removed=allow_removed)
            for build in (replace(following, revision=2), replace(following, name="next", replaces="ledger")):
                refusal = (
                    ("include 1 event ", BeginningRemoved) if allow_removed else ("a backup", EventsLost)
                )
                await assert_refused(store, build, *refusal)


async def test_tables_that_have_yet_to_pass_a_placeholder_stop_before_it(old):
    async with opened(small(old)) as node:
        await book(node.store("main"))
        await node.store("main").project(projection := ledger())
        await fill(node, ledger())
    flip(old, "db/*/main-*.db", MARK)
    async with shoal.open(data_dir=(await salvaged(old))[0]) as store:
        await assert_refused(store, projection, "version 2 of stream 'account-ada' was lost", EventsLost)


async def test_tables_whose_last_event_has_become_a_placeholder_are_refused_until_they_allow_that(old):
    async with opened(small(old)) as node:
        for cents in (1, DOOMED):
            node.dependencies.clock.advance(1_000)
            await book(node.store("main"), cents=cents)
        await node.store("main").project(projection := ledger())
        await age(node)
    flip(old, "db/*/main-*.db", MARK)
    new, has_new_history = await salvaged(old)
    assert not has_new_history
    async with shoal.open(data_dir=new) as store:
        await assert_refused(store, projection, r"damage has destroyed.*allow_removed=True until")
        await assert_continues(store, replace(projection, allow_removed=True), [1, 2])
        await assert_continues(store, projection, [1, 2, 3])


async def test_tables_continue_if_a_backup_has_given_the_event_back(old, tmp_path):
    async with opened(small(old)) as node:
        await fill(node, projection := ledger())
        await back_up(node, tmp_path / "backup")
    flip(old, "db/*/main-*.db", MARK)
    new, _ = await salvaged(old, "--backup", tmp_path / "backup", code=0)
    async with shoal.open(data_dir=new) as store:
        await assert_continues(store, projection, [1, 2, 3])
        await assert_continues(store, replace(projection, revision=2), [1, 2, 3, 4])


@pytest.mark.parametrize("damage", ["last entry", "middle entry", "whole journal"])
async def test_tables_are_refused_if_their_event_was_lost_with_the_journal(old, tmp_path, damage):
    async with opened(small(tmp_path / "running")) as node:
        store = node.store("main")
        await book(store)
        await commit(node)
        await book(store, cents=DOOMED)
        if damage == "middle entry":
            await book(store)
        await store.project(projection := ledger())
        image(tmp_path / "running", old)
    if damage == "whole journal":
        await asyncio.to_thread(shutil.rmtree, old / "journal")
    else:
        flip(old, "journal/*.seg", MARK)
    new, has_new_history = await salvaged(old)
    assert has_new_history
    async with shoal.open(data_dir=new) as store:
        assert {"cents": DOOMED} not in [event.data for event in await store.streams.read("account-ada")]
        await book(store, count=3)
        for revision in (1, 2):
            await assert_refused(store, replace(projection, revision=revision), NO_RESTORE)


@pytest.mark.parametrize("keeps_history", [True, False])
async def test_what_a_restore_has_taken_over_does_not_outlast_a_salvage(old, tmp_path, keeps_history):
    async with opened(small(tmp_path / "first")) as node:
        await fill(node, projection := ledger())
        backup = await back_up(node, tmp_path / "backup")
    async with opened(await restored([backup], old)):
        pass
    flip(old, "db/*/main-*.db", MARK)
    if not keeps_history:
        await asyncio.to_thread(shutil.rmtree, old / "journal")
    new, has_new_history = await salvaged(old)
    assert has_new_history is not keeps_history
    async with shoal.open(data_dir=new) as store:
        await assert_refused(store, projection, NO_RESTORE)
