"""A salvage uses the node's own backups, and every folder of its history."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.local import service
from shoal_host.local.stopped_node import settings_of
from tests.damage.worn_store import PAGE_BYTES, contents, database_of, zero_a_page
from tests.support.backup_directories import one_round
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import image, opened, small
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ALL = [*range(100)]


@pytest.fixture
def stick(tmp_path):
    (tmp_path / "stick").mkdir()
    return tmp_path / "stick"


@pytest.fixture
async def card(tmp_path, stick):
    """The events of `freezer` are in the database and in a round, but in no full backup and not in the journal."""
    async with opened(small(tmp_path / "card")) as node:
        await one_round(node, stick)
        await append(node, "freezer", ALL)
        await append(node, "guest", [1000])
        assert await one_round(node, stick) == ["round"]
        last = node.consensus.commit_index
        await append(node, "erased", [2000])
        await node.store("main").streams.delete("erased", hard=True)
        await eventually(lambda: node.driver.core.log.first_index > last + 1)
    return tmp_path / "card"


async def append(node, stream, numbers):
    events = [NewEvent("measured", {"n": n, "note": "cold " * 50}) for n in numbers]
    await node.store("main").streams.append(stream, ANY_VERSION, events)


async def numbers(data_dir, stream="freezer"):
    async with opened(small(data_dir)) as node:
        try:
            page = await node.store("main").streams.read_page(stream, None, 1000)
        except (StreamNotFound, StreamTombstoned):
            return []
    return [None if each.lost else each.data["n"] for each in page.events]


async def salvage(data_dir, name, *backups, code):
    to, options = data_dir.with_name(name), [f"--backup={each}" for each in backups]
    done = await asyncio.to_thread(run, "salvage", "--data-dir", str(data_dir), "--to", str(to), *options)
    assert done.exit_code == code, done.output
    assert ("Nothing was lost" in done.output) == (code == 0)
    assert not (to / "db/earlier").exists()
    return to, done.output


async def salvage_without_the_stick(card, stick):
    zero_a_page(card)
    first, report = await salvage(card, "first", code=7)
    assert "add them with --backup" in report
    async with opened(small(first)) as node:
        assert await one_round(node, stick) == ["full"]
        await append(node, "freezer", [100])
        await node.store("main").streams.delete("guest")
        await one_round(node, stick)
    return first


async def test_the_own_backups_are_used_without_being_named(card, stick, monkeypatch):
    zero_a_page(card)
    monkeypatch.setenv("SHOAL_BACKUP_DIR", str(stick))
    verified = await asyncio.to_thread(run, "verify", "--data-dir", str(card))
    assert f"--backup {stick}`" in verified.stdout
    before = contents(stick)
    new, report = await salvage(card, "new", code=0)
    assert f"own backups in {stick} were used" in report
    assert (await numbers(new), contents(stick)) == (ALL, before)


@pytest.mark.parametrize("state", ["missing", "empty", "of another store"])
async def test_an_unusable_directory_is_a_warning_unless_it_was_named(card, tmp_path, monkeypatch, state):
    disk = tmp_path / "disk"
    if state != "missing":
        disk.mkdir()
    if state == "of another store":
        async with opened(small(tmp_path / "other")) as node:
            await append(node, "freezer", [7])
            await one_round(node, disk)
    monkeypatch.setenv("SHOAL_BACKUP_DIR", str(disk))
    _, refusal = await salvage(card, "new", disk, code=2)
    assert "leave out this --backup" in refusal or "Leave it out" in refusal
    new, report = await salvage(card, "new", code=0)
    assert f"Warning: the node's own backups in {disk} cannot be used" in report
    assert await numbers(new) == ALL


def test_the_settings_of_a_service_apply_only_to_its_directory(tmp_path):
    shutil.copytree(Path(service.__file__).with_name("units"), tmp_path / "etc/systemd/system")
    for folder in ("var/lib/shoal", "etc/shoal"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "etc/shoal/shoald.env").write_text("SHOAL_BACKUP_DIR=/mnt/usb\n")
    found = [settings_of(tmp_path / name, root=tmp_path) for name in ("var/lib/shoal", "var")]
    assert [(config.backup_dir, kind) for config, kind in found] == [
        (Path("/mnt/usb"), "service"),
        (None, "plain"),
    ]


@pytest.mark.parametrize(("source", "code"), [("first", 0), ("card", 7), ("empty", 7)])
async def test_a_second_salvage_fills_the_gaps_and_keeps_what_came_later(card, stick, tmp_path, source, code):
    await salvage_without_the_stick(card, stick)
    (tmp_path / "empty").mkdir()
    second, report = await salvage(tmp_path / source, "second", stick, code=code)
    assert ("salvage that node's directory instead" in report) == (source == "card")
    assert [await numbers(second), await numbers(second, "guest")] == [[*ALL, 100], []]
    async with opened(small(second)) as node:
        await one_round(node, stick)
        assert "history-forked" not in [each.kind for each in await node.findings(names=True)]


@pytest.mark.parametrize("hard", [False, True])
@pytest.mark.parametrize("source", ["first", "card"])
async def test_an_older_folder_undoes_no_delete(card, stick, tmp_path, source, hard):
    async with opened(small(await salvage_without_the_stick(card, stick))) as node:
        await node.store("main").streams.delete("freezer", hard=hard)
        await one_round(node, stick)
    to = tmp_path / "second"
    await asyncio.to_thread(
        run, "salvage", f"--data-dir={tmp_path / source}", f"--to={to}", f"--backup={stick}"
    )
    assert (to / "journal").exists()
    assert (await numbers(to), [*to.glob("unplaced*")]) == ([], [])


@pytest.mark.parametrize("folder", ["deleted", "damaged"])
async def test_placeholders_that_remain_are_reported(card, stick, folder):
    first = await salvage_without_the_stick(card, stick)
    for path in stick.glob("shoal-1-*/**/*.shoal"):
        path.unlink() if folder == "deleted" else path.write_bytes(bytes(100))
    second, report = await salvage(first, "second", stick, code=7)
    assert f"still placeholders: {(await numbers(second)).count(None)} events" in report
    assert ("cannot be restored" in report) == (folder == "damaged")


async def test_the_entries_that_a_first_salvage_has_lost_count_in_the_second(card, stick, tmp_path):
    async with opened(small(card)) as node:
        await one_round(node, stick)
        await append(node, "door", [3000])
        await node.store("main").streams.delete("guest")
        await append(node, "door", [3001])
        await one_round(node, stick)
        cut = image(card, tmp_path / "cut")
    segment = max(cut.glob("journal/*.seg"))
    segment.write_bytes(segment.read_bytes().replace(b'"n":3000', b'"n":9999').replace(b"guest", b"ghost"))
    first, _ = await salvage(cut, "first", code=7)
    assert await numbers(first, "guest") == [1000]
    async with opened(small(first)) as node:
        await one_round(node, stick)
    second, _ = await salvage(first, "second", stick, code=7)
    lines = map(json.loads, (second / "unplaced-main.jsonl").read_text().splitlines())
    assert [each["data"]["n"] for each in lines if "data" in each] == [3000]
    assert await numbers(second, "guest") == []


async def test_backups_of_an_unnoticed_fork_fill_gaps_but_replace_no_new_event(card, stick, tmp_path):
    async with opened(small(card)) as node:
        await one_round(node, stick)
    old = image(card, tmp_path / "old")
    async with opened(small(card)) as node:
        for number in range(200, 205):
            await append(node, "freezer", [number])
        await one_round(node, stick)
    async with opened(small(old)) as node:
        await append(node, "freezer", [100])
    zero_a_page(old)
    new, report = await salvage(old, "new", stick, code=0)
    assert (await numbers(new), "has forked from this node" in report) == ([*ALL, 100], True)


async def test_the_report_names_backups_although_only_subscriptions_are_lost(card):
    with closing(apsw.Connection(str(database_of(card)))) as connection:
        page = connection.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'subscription'").get
    with database_of(card).open("r+b") as file:
        file.seek((page - 1) * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))
    new, report = await salvage(card, "new", code=7)
    assert "add them with --backup. Do that before you start the node" in report
    assert await numbers(new) == ALL
