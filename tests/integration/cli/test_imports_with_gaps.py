"""`shoal import` stores no event of a stream that would look whole although it is not."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from shoal import ANY_VERSION, NewEvent, connect
from shoal.base.tagged import Sum
from shoal.errors import BeginningRemoved, WrongExpectedVersion
from shoal.security.tokens import TokenFile
from shoal.store.transfer import export_file, importing
from shoal_host.group import main
from tests.integration.cli.test_export_and_import import Board, cut, file, new, old  # noqa: F401 - fixtures
from tests.support.fixtures.http_node import running_node

# ruff: noqa: F811 - the arguments are the imported fixtures
pytestmark = pytest.mark.asyncio(loop_scope="module")

IN = NewEvent("in", {"n": Sum(100)}, occurred_at="2020-06-01T00:00:00Z")
OUT = NewEvent("out", {"n": Sum(-80)}, occurred_at="2020-06-01T00:00:00Z")
EARLY = NewEvent("in", {"n": Sum(1)}, occurred_at="2010-06-01T00:00:00Z")
LATE = NewEvent("out", {"n": Sum(-2)}, occurred_at="2021-06-01T00:00:00Z")
SINCE = ("--since", "2020-01-01")
UNTIL = ("--until", "2021-01-01")


async def refused(board: Board, *arguments: str | Path) -> list[str]:
    output = await board.shoal("import", *arguments, "--json", code=3)
    return sorted(json.loads(output.splitlines()[-1])["error"]["refused"])


async def balances(board: Board) -> dict[str, int]:
    names = [each.stream_id for each in (await board.store.streams.list_page()).streams]
    return {name: (await board.store.aggregate(name)).state["n"] for name in names}


@pytest.mark.parametrize(
    ("events", "option", "accepted"),
    [
        ((IN, OUT, IN), ("--type", "in"), 200),
        ((IN, IN, OUT), ("--type", "in"), 200),
        ((IN, EARLY, OUT), SINCE, 20),
        ((IN, OUT, EARLY), SINCE, 20),
        ((IN, LATE, OUT), UNTIL, 20),
    ],
    ids=["type-middle", "type-end", "since-middle", "since-end", "until-middle"],
)
async def test_a_stream_with_a_gap_is_refused_before_its_first_batch(
    old, new, file, monkeypatch, *, events, option, accepted
):
    monkeypatch.setattr(importing, "BATCH_EVENTS", 1)
    for event in events:
        await old.add("gap", event)
    await old.add("whole", IN, IN)
    await old.shoal("export", file, *option)
    for _ in range(2):
        assert await refused(new, file) == ["gap"]
        assert await balances(new) == {"whole": 200}
    await new.shoal("import", file, "--no-snapshot")
    assert await balances(new) == {"gap": accepted, "whole": 200}


@pytest.mark.parametrize(
    "option", [("--pattern", "a"), ("--type", "in", "--type", "out"), ("--after", "1"), SINCE, UNTIL]
)
async def test_a_selection_of_whole_streams_is_accepted(old, new, file, option):
    await old.add("other", NewEvent("other", {"n": 1}, occurred_at="2010-06-01T00:00:00Z"))
    await old.add("a", IN, OUT, IN)
    await old.shoal("export", file, *option)
    for _ in range(2):
        await new.shoal("import", file)
        assert (await balances(new))["a"] == 120


@pytest.mark.parametrize("option", [(), ("--type", "in")])
async def test_until_gives_a_stream_as_it_was_then(old, new, file, option):
    await old.add("s", IN, IN, LATE)
    await old.shoal("export", file, *UNTIL, *option)
    await new.shoal("import", file)
    assert await balances(new) == {"s": 200}


async def test_a_download_names_the_streams_that_it_cuts_short(old, new, file, shared_node):
    await old.add("s", IN, OUT)
    served = await shared_node.call("GET", f"/v1/stores/{old.store.name}/export?types=in")
    file.write_bytes(served.body)
    assert await refused(new, file) == ["s"]


@pytest.mark.parametrize("suffix", export_file.SUFFIXES)
@pytest.mark.parametrize("is_piped", [False, True])
async def test_compressed_files_and_pipes_are_checked_too(old, new, tmp_path, monkeypatch, suffix, is_piped):
    monkeypatch.setattr(export_file, "_COPY_MEMORY_BYTES", 100)
    await old.add("gap", IN, OUT, IN)
    await old.add("whole", IN)
    exported = tmp_path / f"events{suffix}"
    await old.shoal("export", exported, "--type", "in")
    if is_piped:
        os.mkfifo(pipe := tmp_path / "pipe")
        found, _ = await asyncio.gather(
            refused(new, pipe), asyncio.to_thread(pipe.write_bytes, exported.read_bytes())
        )
    else:
        found = await refused(new, exported)
    assert (found, await balances(new)) == (["gap"], {"whole": 100})


async def test_increments_are_taken_only_in_their_order(old, new, tmp_path):
    files = [tmp_path / f"{n}.jsonl" for n in range(3)]
    for position, each in enumerate(files):
        await old.add("s", NewEvent("t", {"n": Sum(10**position)}))
        await old.shoal("export", each, "--after", str(position))
    await new.shoal("import", files[0])
    assert (await refused(new, files[2]), await balances(new)) == (["s"], {"s": 1})
    for _ in range(2):
        assert "unverified" not in await new.shoal("import", *files, "--json")
        assert await balances(new) == {"s": 111}


async def test_an_increment_is_imported_again_after_the_copy_has_removed_its_first_events(old, new, tmp_path):
    for position in (0, 3):
        await old.count_to("s", 3)
        await old.shoal("export", tmp_path / f"{position}.jsonl", "--after", str(position))
        await new.shoal("import", tmp_path / f"{position}.jsonl")
    await new.store.streams.scavenge("s", keep_versions=1, require_snapshot=False)
    for position in (0, 3):
        assert "0 events were stored" in await new.shoal("import", tmp_path / f"{position}.jsonl")


async def test_a_selection_without_the_beginning_does_not_look_whole(old, new, file):
    await old.add("s", OUT, IN)
    await old.shoal("export", file, "--type", "in")
    await new.shoal("import", file)
    with pytest.raises(BeginningRemoved):
        await new.store.aggregate("s")


@pytest.mark.parametrize("option", [(), ("--after", "1"), ("--reuse-ids",)])
async def test_a_stream_that_began_again_does_not_follow_its_deleted_events(old, new, tmp_path, option):
    monday, tuesday = tmp_path / "monday.jsonl", tmp_path / "tuesday.jsonl"
    await old.add("cart", NewEvent("t", {"n": Sum(500)}))
    await old.shoal("export", monday)
    await new.shoal("import", monday)
    await old.store.streams.delete("cart")
    await old.add("cart", NewEvent("t", {"n": Sum(70)}))
    of_export, of_import = (option, ()) if "--after" in option else ((), option)
    await old.shoal("export", tuesday, *of_export)
    assert (await refused(new, tuesday, *of_import), await balances(new)) == (["cart"], {"cart": 500})
    await new.shoal("delete", "cart", "--yes")
    for _ in range(2):
        await new.shoal("import", tuesday)
        assert await balances(new) == {"cart": 70}


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_an_older_file_does_not_add_what_the_original_has_since_removed(old, new, tmp_path, is_deleted):
    older, newer = tmp_path / "older.jsonl", tmp_path / "newer.jsonl"
    await old.count_to("s", 2)
    await old.shoal("export", older)
    if is_deleted:
        await old.store.streams.delete("s")
    await old.count_to("s", 1)
    if not is_deleted:
        await old.store.snapshots.save("s", 1, {"n": Sum(3)})
        await old.store.streams.scavenge("s", keep_versions=1)
    await old.shoal("export", newer)
    assert await refused(new, newer, older) == ["s"]
    assert await balances(new) == await balances(old)
    assert "2 events were stored" in await new.shoal("import", older, "--no-snapshot")


async def test_newer_events_of_another_store_follow_a_stream_that_began_again(old, new, file):
    await new.count_to("s", 1)
    await new.store.streams.delete("s")
    await new.count_to("s", 1)
    await old.count_to("s", 2)
    await old.shoal("export", file)
    await new.shoal("import", file)
    assert await balances(new) == {"s": 4}


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_copy_that_begins_above_0_takes_appends_at_its_originals_version(old, new, file, is_deleted):
    if is_deleted:
        await old.count_to("s", 2)
        await old.store.streams.delete("s")
        await old.count_to("s", 2)
    else:
        await cut(old, 2)
    await old.shoal("export", file)
    await new.shoal("import", file)
    loaded = await new.store.aggregate("s")
    assert loaded == await old.store.aggregate("s")
    count = len(await new.store.streams.read("s", count=100))
    with pytest.raises(WrongExpectedVersion):
        await new.store.streams.append("s", count - 1, [IN])
    for version in (loaded.version, loaded.version + 1):
        await new.store.streams.append("s", version, [IN])


@pytest.mark.slow
async def test_a_shortened_stream_of_more_events_than_a_plain_read_returns_is_copied(old, new, file):
    for _ in range(11):
        await old.add("s", *[NewEvent("t", {"n": Sum(1)})] * 1_000)
    await old.store.snapshots.save("s", 499, {"n": Sum(500)})
    await old.store.streams.scavenge("s", before_version=500)
    await old.shoal("export", file)
    assert "10,500 events were stored" in await new.shoal("import", file)
    assert await balances(new) == {"s": 11_000}


@pytest.mark.slow
@pytest.mark.parametrize(("role", "streams"), [("append", []), ("admin", ["s*"])])
async def test_a_token_that_cannot_record_a_missing_beginning_imports_only_what_is_whole(
    old, tmp_path, role, streams
):
    first, later = tmp_path / "first.jsonl", tmp_path / "later.jsonl"
    await old.count_to("s-continued", 1)
    await old.count_to("s-again", 1)
    await old.shoal("export", first)
    await cut(old, 2)
    await old.add("s-partial", EARLY, IN)
    await old.store.streams.delete("s-again")
    for name in ("s-continued", "s-again"):
        await old.store.streams.append(name, ANY_VERSION, [NewEvent("t", {"n": Sum(5)})])
    await old.shoal("export", later, "--after", "2", *SINCE)
    tokens = TokenFile(tmp_path)
    admin = await asyncio.to_thread(tokens.add, "admin")
    limited = {"SHOAL_TOKEN": await asyncio.to_thread(tokens.add, role, streams=streams)}
    async with running_node(tmp_path) as node, connect(node.url, token=admin) as store:
        words = ["import", str(first), str(later), "--json", "--url", node.url]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, env=limited)
        said = json.loads(result.output.splitlines()[-1])["error"]
        assert (result.exit_code, sorted(said["refused"])) == (3, ["s", "s-again", "s-partial"])
        assert await balances(Board(node.url, store)) == {"s-again": 1, "s-continued": 6}
