"""A single node notices by its backups that its disk was rolled back or copied, and never without cause."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from shoal.errors import InvalidRequest
from shoal.node import forks
from shoal.storage.backups.layout import lines_in
from shoal.storage.backups.selection import select
from shoal.storage.dependencies import Dependencies
from shoal.system.node_files import FORKED_BACKUPS_FILE, TERMS_FILE
from shoal.testing.clock import FakeClock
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
            assert finding.remedy.startswith(
                "If this card was copied and this node is the original, keep its data"
            )
            assert ("To continue from the backups" in finding.remedy) == (node is second)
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


async def two_disks(tmp_path, disk):
    """Return an old image, a disk that ends before it, and one that has more than `disk`."""
    for name in ("early", "late"):
        (tmp_path / name).mkdir()
    async with opened(small(tmp_path / "card")) as node:
        await append(node, 1)
        await one_round(node, tmp_path / "early")
    old, _, _ = await lose_events(tmp_path / "card", disk)
    async with opened(small(tmp_path / "card")) as node:
        await append(node, 20)
        await one_round(node, tmp_path / "late")
    return old, tmp_path / "early", tmp_path / "late"


@pytest.mark.sampled
@pytest.mark.parametrize("appended", [0, 50])
@pytest.mark.parametrize("kept", ["the image", "the backups"])
async def test_a_second_disk_is_reported_once_if_it_has_more(tmp_path, disk, kept, appended):
    data_dir, early, late = await two_disks(tmp_path, disk)
    async with opened(small(data_dir)) as node:
        await one_round(node, disk)
        assert node.jobs.accept_fork()
    if kept == "the backups":
        data_dir = await asyncio.to_thread(restore_beside, next(disk.glob("shoal-1-*")))
    async with opened(small(data_dir)) as node:
        history = node.store("main").history
        await append(node, appended)
        for each in (disk, early):
            await one_round(node, each)
        assert await forked(node) == []
        await one_round(node, late)
        (finding,) = await forked(node)
        assert f"the backups in {next(late.glob('shoal-1-*'))} have" in finding.what
        assert node.jobs.accept_fork()
    async with opened(small(data_dir)) as node:
        for each in (late, disk, early):
            await one_round(node, each)
        assert (await forked(node), node.store("main").history) == ([], history)


@pytest.mark.slow
async def test_an_accepted_fork_stays_accepted_after_a_restore(tmp_path, disk):
    old, _, late = await two_disks(tmp_path, disk)
    async with opened(small(old)) as node:
        for each in (disk, late):
            await one_round(node, each)
    async with opened(small(await asyncio.to_thread(restore_beside, next(disk.glob("shoal-2-*"))))) as node:
        for each in (disk, late):
            await one_round(node, each)
        assert await forked(node) == []


@pytest.mark.slow
async def test_a_fork_that_an_earlier_release_has_passed_over_is_reported(tmp_path, disk, monkeypatch):
    old, _, _ = await lose_events(tmp_path / "card", disk)
    async with opened(small(old)) as node:
        with monkeypatch.context() as patch:
            patch.setattr(node.jobs.backups.source, "_forked", None)
            await one_round(node, disk)
        assert await forked(node) == []
        for _ in range(3):
            await one_round(node, disk)
        (finding,) = await forked(node)
    assert f"the backups in {next(disk.glob('shoal-1-*'))} have" in finding.what


@pytest.mark.slow
async def test_the_advice_takes_the_folder_in_which_a_restored_node_has_continued(tmp_path, disk):
    old, _, _ = await lose_events(tmp_path / "card", disk)
    async with opened(small(await asyncio.to_thread(restore_beside, disk))) as node:
        await append(node, 5)
        await one_round(node, disk)
    async with opened(small(old)) as node:
        await one_round(node, disk)
        (finding,) = await forked(node)
    assert finding.remedy.partition("`shoal restore ")[2].startswith(str(next(disk.glob("shoal-2-*"))))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("day", "has_backed_up", "after"),
    [
        (100, "before", 3),
        (1, "before", 3),
        (100, "before and since", 3),
        (100, "since", 0),
        (100, "never", 0),
    ],
)
async def test_the_export_begins_no_later_than_the_fork(tmp_path, disk, day, has_backed_up, after):
    """The image is of day 0, and the backups end on day 90. A board without a clock continues on day 1."""

    def running(data_dir, day):
        clock = FakeClock()
        clock.advance(day * 86_400_000)
        return opened(small(data_dir), Dependencies(clock=clock))

    async with running(tmp_path / "card", 0) as node:
        await append(node, 3)
        if "before" in has_backed_up:
            node.jobs.backups.made()
    old = image(tmp_path / "card", tmp_path / "old")
    async with running(tmp_path / "card", 90) as node:
        await append(node, 10)
        await one_round(node, disk)
    for _ in range(2):
        async with running(old, day) as node:
            await append(node, 2)
            if "since" in has_backed_up:
                node.jobs.backups.made()
    async with running(old, day) as node:
        await one_round(node, disk)
        (finding,) = await forked(node)
    assert f"`shoal export new-main.jsonl --after {after}`" in finding.remedy
    assert (
        ("exports all events" in finding.remedy)
        == ("use --after 3 for main" in finding.remedy)
        == (after == 0)
    )
    assert finding.what.count("was last written at") == 2


@pytest.mark.slow
async def test_a_finding_of_an_earlier_release_is_logged_and_gets_its_figures(tmp_path, disk, caplog):
    old, _, _ = await lose_events(tmp_path / "card", disk)
    async with opened(small(old)) as node:
        await one_round(node, disk)
    (old / FORKED_BACKUPS_FILE).unlink()
    caplog.clear()
    async with opened(small(old)) as node:
        assert "To continue from the backups" in caplog.text
        assert "the folder has reached" not in (await forked(node))[0].what
        await one_round(node, disk)
        assert "the folder has reached" in (await forked(node))[0].what
