"""A single node notices by its backups that its disk was rolled back or copied, and never without cause."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from shoal.errors import InvalidRequest
from shoal.node import forks
from shoal.storage.backups.layout import lines_in
from shoal.storage.backups.selection import select
from shoal.system.node_files import TERMS_FILE
from shoal.types import ANY_VERSION
from tests.support.backup_directories import content_of, one_round, restore_beside
from tests.support.fixtures.nodes import commit, events, everything, image, opened, settle, small
from tests.support.waiting import eventually


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk").mkdir()
    return tmp_path / "disk"


async def append(node, count):
    for _ in range(count):
        await node.store("main").streams.append("s", ANY_VERSION, events(1))


async def empty_journal(node):
    last = node.consensus.commit_index
    await node.store("main").streams.append(f"erased-{last}", ANY_VERSION, events(1))
    await node.store("main").streams.delete(f"erased-{last}", hard=True)
    await eventually(lambda: node.driver.core.log.first_index > last + 1)


async def forked(node):
    return [each for each in await node.findings(names=True) if each.kind == "history-forked"]


async def lose_events(card, disk):
    """Return an old image of a running node, the content of the later backups, and the history id."""
    async with opened(small(card)) as node:
        await append(node, 3)
        await one_round(node, disk)
        old = image(card, card.with_name("old"))
        await append(node, 10)
        await one_round(node, disk)
        return old, await everything(node), node.store("main").history


@pytest.mark.sampled
@pytest.mark.parametrize("since", ["nothing", "more events", "a restart and an empty journal"])
async def test_a_rolled_back_node_reports_it_and_begins_a_new_history(tmp_path, disk, since):
    old, content, history = await lose_events(tmp_path / "card", disk)
    if since != "nothing":
        async with opened(small(old)) as node:
            await append(node, 30)
            if "journal" in since:
                await empty_journal(node)
    async with opened(small(old)) as node:
        await one_round(node, disk)
        (finding,), new = await forked(node), node.store("main").history
        await append(node, 30)
        await one_round(node, disk)
    former, own = await asyncio.to_thread(lines_in, disk)
    assert (finding.level, new != history) == ("critical", True)
    assert f"the backups in {former.path} have" in finding.what
    assert await content_of(former.path) == content
    with pytest.raises(InvalidRequest, match="name one of the folders") as asked:
        await asyncio.to_thread(select, disk)
    assert [*asked.value.facts["choices"]] == [str(former.path), str(own.path)]


async def test_the_finding_stays_until_the_owner_accepts_it(tmp_path, disk):
    old, _, _ = await lose_events(tmp_path / "card", disk)
    async with opened(small(old)) as node:
        await one_round(node, disk)
        history = node.store("main").history
    async with opened(small(old)) as node:
        assert await forked(node), "not even a missing disk ends it"
        await one_round(node, disk)
        assert [node.jobs.accept_fork(), node.jobs.accept_fork()] == [True, False]
    async with opened(small(old)) as node:
        await one_round(node, disk)
        assert (await forked(node), node.store("main").history) == ([], history)
    assert len(await asyncio.to_thread(lines_in, disk)) == 2


@pytest.mark.parametrize("first_folder", ["kept", "deleted"])
async def test_a_second_rollback_to_the_same_image_names_every_history_that_was_left(
    tmp_path, disk, first_folder
):
    old, _, history = await lose_events(tmp_path / "card", disk)
    again = image(old, tmp_path / "again")
    async with opened(small(old)) as node:
        await append(node, 1)
        await one_round(node, disk)
    left = [each.path for each in await asyncio.to_thread(lines_in, disk)]
    if first_folder == "deleted":
        shutil.rmtree(left.pop(0))
    async with opened(small(again)) as node:
        for _ in range(2):
            await one_round(node, disk)
        (finding,) = await forked(node)
        assert f"the backups in {' and '.join(map(str, left))} have" in finding.what
        assert node.store("main").history != history
    assert len(await asyncio.to_thread(lines_in, disk)) == len(left) + 1


async def test_the_original_and_its_copy_both_warn_once_they_share_a_directory(tmp_path, disk):
    copy, _, _ = await lose_events(tmp_path / "card", disk)
    async with opened(small(tmp_path / "card")) as first, opened(small(copy)) as second:
        for node in (second, first, first, second):
            await one_round(node, disk)
        for node in (first, second):
            (finding,) = await forked(node)
            assert "rolled back, or it was copied" in finding.what
    assert len(await asyncio.to_thread(lines_in, disk)) == 3


async def test_a_crash_between_the_proof_and_the_new_history_hides_nothing(tmp_path, disk, monkeypatch):
    old, _, history = await lose_events(tmp_path / "card", disk)

    async def crash(_self):
        raise ConnectionAbortedError

    with monkeypatch.context() as patch:
        patch.setattr(forks.Forks, "settle", crash)
        async with opened(small(old)) as node:
            with pytest.raises(ConnectionAbortedError):
                await one_round(node, disk)
            cut = image(old, tmp_path / "cut")
    async with opened(small(cut)) as node:
        assert await forked(node)
        await one_round(node, disk)
        assert node.store("main").history != history


@pytest.mark.slow
@pytest.mark.parametrize("terms", ["intact", "damaged", "missing", "newer than the journal"])
async def test_restarts_power_cuts_and_a_restore_are_no_fork(tmp_path, disk, terms):
    card = tmp_path / "card"
    async with opened(small(card)) as node:
        await append(node, 3)
        await one_round(node, disk)
        cut = image(card, tmp_path / "cut")
    async with opened(small(card)) as node:  # Neither the backups nor a client learn of this run.
        await commit(node)
    if terms == "damaged":
        (cut / TERMS_FILE).write_bytes(b"\x92garbage")
    elif terms == "newer than the journal":
        shutil.copy(card / TERMS_FILE, cut)
    for _ in range(2):
        async with opened(small(cut)) as node:
            await append(node, 2)
            await one_round(node, disk)
            await empty_journal(node)
        if terms == "missing":
            (cut / TERMS_FILE).unlink()
    for data_dir in (cut, await asyncio.to_thread(restore_beside, disk)):
        async with opened(small(data_dir)) as node:
            await one_round(node, disk)
            assert await forked(node) == []


@pytest.mark.slow
async def test_the_file_of_terms_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(forks, "BOUNDS_MAX", 4)
    terms = []
    for _ in range(5):
        async with opened(small(tmp_path)) as node:
            terms.append((node.consensus.commit_index, node.consensus.term))
            await empty_journal(node)
            await settle(node)
    async with opened(small(tmp_path)) as node:
        known = [node.jobs.forks.term_at(index) == term for index, term in terms]
    assert known == [False, False, False, True, True]
