"""`shoal import` says in what a copy differs from its original, and says nothing of a faithful one."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from shoal import ANY_VERSION, Condition, NewEvent, StreamWrite, connect
from shoal.base.tagged import Sum
from shoal.errors import BeginningRemoved, ConditionFailed
from shoal.security.tokens import TokenFile
from shoal.store import local
from shoal.store.transfer import batches, exporting, importing
from shoal.types import Query, QueryItem
from shoal_host.group import main
from tests.integration.cli.test_export_and_import import (  # noqa: F401 - fixtures
    Board,
    cut,
    file,
    new,
    old,
)
from tests.support.fixtures.http_node import running_node

# ruff: noqa: F811 - the arguments are the imported fixtures
pytestmark = pytest.mark.asyncio(loop_scope="module")


async def differences(board: Board, *arguments: str | Path, code: int = 0) -> dict[str, list[str]]:
    output = await board.shoal("import", *arguments, "--json", code=code)
    result = next(json.loads(line) for line in output.splitlines() if line.startswith("{"))
    fields = result.get("error", result)
    return {name: value for name, value in fields.items() if value and isinstance(value, list)}


async def transfer(board: Board, *streams: str) -> None:
    await board.store.streams.append_many(
        [StreamWrite(name, ANY_VERSION, [NewEvent("t", 1)]) for name in streams]
    )


async def has_removed(board: Board, tag: str) -> bool:
    """Whether a condition allows for removed events with this tag."""
    writes = [StreamWrite("probe", ANY_VERSION, [NewEvent("probed", None)])]
    try:
        await board.store.streams.append_many(writes, Condition(Query((QueryItem(tags=(tag,)),))))
    except ConditionFailed:
        return True
    return False


async def test_a_faithful_copy_causes_no_warning(old, new, file):
    await old.count_to("again", 2)
    await old.store.streams.delete("again")
    await cut(old, 2)
    await old.count_to("again", 1)
    await old.shoal("export", file)
    assert await new.shoal("import", file) == "4 events were stored, 0 were already there\n"
    assert await differences(new, file) == await differences(old, file) == {}


@pytest.mark.parametrize("hard", [False, True])
async def test_deleted_streams_are_mentioned(old, new, file, hard):
    await transfer(old, "a", "b")
    await old.store.streams.delete("a", hard=hard)
    await old.shoal("export", file)
    assert await differences(new, file) == {"not_kept": ["deletes"]}


async def test_the_text_names_twenty_streams_and_the_json_all(old, new, file):
    names = [f"s{n:02}" for n in range(25)]
    for board in (old, new):
        await transfer(board, *names)
    await old.shoal("export", file)
    assert f": {', '.join(names[:20])} and 5 more (see --json)\n" in await new.shoal("import", file)
    assert await differences(new, file) == {"renumbered": names}


async def test_events_that_change_places_within_a_stream_are_noticed(old, new, tmp_path):
    await old.add("s", *(NewEvent(kind, 1) for kind in "abab"))
    await old.shoal("export", tmp_path / "a.jsonl", "--type", "a")
    await old.shoal("export", tmp_path / "all.jsonl")
    said = await differences(new, tmp_path / "a.jsonl", "--no-snapshot")
    assert said == {"not_kept": ["unselected"], "renumbered": ["s"]}
    assert await differences(new, tmp_path / "all.jsonl") == {"not_kept": ["order"], "renumbered": ["s"]}


@pytest.mark.parametrize("option", [("--after", "1"), ("--since", "2020-01-01"), ("--type", "t")])
async def test_a_selection_tells_a_recreated_stream_from_one_whose_beginning_it_lacks(old, new, file, option):
    await old.add("partial", NewEvent("early", {"n": Sum(5)}, occurred_at="2001-01-01T00:00:00Z"))
    await old.count_to("again", 2)
    await old.store.streams.delete("again")
    for name in ("again", "partial"):
        await old.count_to(name, 2)
    await old.shoal("export", file, *option)
    assert await differences(new, file) == {"not_kept": ["unselected"]}
    assert await new.store.aggregate("again") == await old.store.aggregate("again")
    with pytest.raises(BeginningRemoved):
        await new.store.aggregate("partial")
    with pytest.raises(BeginningRemoved):
        await new.store.streams.query(Query((QueryItem(("t",)),)))


@pytest.mark.parametrize("option", [(), ("--after", "2")])
async def test_a_stream_that_began_again_since_the_last_copy_is_named_and_the_advice_corrects_it(
    old, new, tmp_path, option
):
    await old.count_to("s", 2)
    await old.shoal("export", tmp_path / "first.jsonl")
    await new.shoal("import", tmp_path / "first.jsonl")
    await old.store.streams.delete("s")
    await old.count_to("s", 3)
    later = tmp_path / "later.jsonl"
    await old.shoal("export", later, *option)
    said = await new.shoal("import", later, "--no-snapshot")
    assert "Delete them, and repeat the import with --reuse-ids: s\n" in said
    assert (await differences(new, later, "--no-snapshot"))["with_deleted_events"] == ["s"]
    await new.shoal("delete", "s", "--yes")
    await new.shoal("import", later, "--reuse-ids")
    assert (await new.store.aggregate("s")).state == (await old.store.aggregate("s")).state


async def test_the_line_of_a_recreated_stream_can_be_appended_like_any_other(old, new, file):
    await old.count_to("s", 1)
    await old.store.streams.delete("s")
    await old.count_to("s", 2)
    await old.shoal("export", file)
    edited = file.with_name("edited.jsonl")
    edited.write_text("\n".join(file.read_text().splitlines()[1:-1]))
    await new.shoal("append", "s", "-", "--file", edited)
    assert await new.content() == await old.content()


async def test_a_shortened_stream_comes_back_from_a_delete_with_its_snapshot(old, file):
    await cut(old, 2)
    await old.shoal("export", file)
    await old.store.streams.delete("s")
    for order in ({"not_kept": ["order"]}, {}):
        assert await differences(old, file, "--reuse-ids") == {"renumbered": ["s"]} | order
        assert (await old.store.aggregate("s")).state == {"n": 21}
        assert (await old.store.streams.read_page("s")).begins_at == 7


@pytest.mark.parametrize("is_later", [False, True])
async def test_a_fork_whose_versions_fit_by_chance_is_named(old, new, tmp_path, is_later):
    await old.add("order", NewEvent("placed", {}))
    await old.shoal("export", tmp_path / "shared.jsonl")
    await new.shoal("import", tmp_path / "shared.jsonl")
    sides = [(new, ["cancelled"]), (old, ["paid", "shipped"])]
    for side, types in reversed(sides) if is_later else sides:
        await side.add("order", *(NewEvent(name, {}) for name in types))
    await old.store.streams.scavenge("order", keep_versions=1, require_snapshot=False)
    await old.shoal("export", tmp_path / "since.jsonl", "--after", "1")
    said = await differences(new, tmp_path / "since.jsonl", "--no-snapshot")
    assert (said["unverified"], said.get("renumbered")) == (["order"], None)


async def test_a_refused_stream_splits_only_the_appends_that_it_shares(old, new, tmp_path):
    await new.store.streams.delete("erased", hard=True)
    for name in ("a", "erased", "a"):
        await transfer(old, name)
    await old.shoal("export", tmp_path / "apart.jsonl")
    assert await differences(new, tmp_path / "apart.jsonl", code=3) == {}
    await transfer(old, "a", "erased")
    await old.shoal("export", tmp_path / "shared.jsonl")
    assert await differences(new, tmp_path / "shared.jsonl", code=3) == {"not_kept": ["appends"]}


@pytest.mark.slow
@pytest.mark.parametrize(("largest", "expected"), [(4, {}), (9, {"not_kept": ["appends"]})])
async def test_a_limit_splits_only_the_append_that_exceeds_it(old, file, largest, expected):
    sizes = (3, 3, largest, 3, 4, 3)
    for size in sizes:
        await transfer(old, *"abcdefghi"[:size])
    await old.shoal("export", file)
    async with (
        running_node(file.with_name("data"), {"limits.events_per_append": 4}) as node,
        connect(node.url) as store,
    ):
        small = Board(node.url, store)
        assert await differences(small, file) == expected
        assert await small.content() == await old.content()
        times = iter([each.epoch_us for each in await store.streams.read_all()])
        assert [len({next(times) for _ in range(size)}) == 1 for size in sizes] == [
            size <= 4 for size in sizes
        ]


@pytest.mark.slow
async def test_an_event_above_a_limit_refuses_only_its_stream_from_its_append_on(old, file):
    for name, data in (("a", 1), ("b", 1), ("a", "x" * 2_000), ("b", 1), ("a", 1)):
        await old.add(name, NewEvent("t", data))
    await old.shoal("export", file)
    async with (
        running_node(file.with_name("data"), {"limits.event_bytes": 1_024}) as node,
        connect(node.url) as store,
    ):
        assert "refused stream 'a', line 4: data and metadata" in await Board(node.url, store).shoal(
            "import", file, code=3
        )
        assert [each.stream_id for each in await store.streams.read_all()] == ["a", "b", "b"]


async def test_an_append_that_is_too_large_to_hold_is_reported(old, new, file, monkeypatch):
    monkeypatch.setattr(batches, "APPEND_BYTES", 500)
    monkeypatch.setattr(batches, "BATCH_BYTES", 500)
    await old.count_to("s", 6)
    await old.shoal("export", file)
    assert await differences(new, file) == {"not_kept": ["appends"]}


async def test_a_lost_response_is_not_taken_for_another_order(old, new, file, monkeypatch):
    monkeypatch.setattr(importing, "BATCH_EVENTS", 2)
    for name in "ababab":
        await transfer(old, name)
    await old.shoal("export", file)
    send, sent = importing.Target.send, []

    async def repeated(self, batch):
        sent.append(await send(self, batch))
        return await send(self, batch) if len(sent) == 2 else sent[-1]

    monkeypatch.setattr(importing.Target, "send", repeated)
    assert await differences(new, file) == {}
    assert await new.content() == await old.content()


async def remove_tagged(store, stream_id: str, *tags: str) -> None:
    await store.streams.append(stream_id, ANY_VERSION, [NewEvent("t", {}, tags=tags), NewEvent("t", {})])
    await store.snapshots.save(stream_id, 0, {})
    await store.streams.scavenge(stream_id, keep_versions=1)


async def test_names_survive_paging_and_the_delete_of_their_stream(old, new, file, monkeypatch):
    monkeypatch.setattr(local, "PAGE_NAMES", 2)
    tags = ["a:b", "ü +&=%,", "type:t", " ", "z" * 128]
    await remove_tagged(old.store, "gone", *tags)
    await old.store.streams.delete("gone")
    await transfer(old, "other")
    await old.shoal("export", file)
    await new.shoal("import", file)
    assert [await has_removed(new, tag) for tag in (*tags, "unused")] == [True] * len(tags) + [False]


async def test_names_that_are_removed_during_the_export_come_along(old, new, file, monkeypatch):
    await old.add("s", NewEvent("t", {}, tags=["late"]), NewEvent("t", {}))
    next_page = exporting.Export._next_page

    async def scavenging(self):
        await self._store.streams.scavenge("s", keep_versions=1, require_snapshot=False)
        async for items in next_page(self):
            yield items

    monkeypatch.setattr(exporting.Export, "_next_page", scavenging)
    await old.shoal("export", file)
    assert await differences(new, file) == {}
    assert await has_removed(new, "late")


async def test_both_commands_say_if_the_names_are_too_many(old, new, file, monkeypatch):
    monkeypatch.setattr(exporting, "NAMES_BYTES", 20)
    await remove_tagged(old.store, "s", "x" * 20)
    assert "leaves out the types and tags" in await old.shoal("export", file)
    assert await differences(new, file) == {"not_kept": ["removed_names"]}


@pytest.mark.slow
async def test_only_tokens_for_all_streams_export_names_and_only_their_admins_store_them(tmp_path):
    tokens = TokenFile(tmp_path)
    made = {
        "admin": ("admin", []),
        "append": ("append", []),
        "read": ("read", []),
        "limited": ("admin", ["s*"]),
    }
    texts = {
        name: await asyncio.to_thread(tokens.add, role, streams=streams)
        for name, (role, streams) in made.items()
    }

    async def shoal(token: str, *arguments: object) -> str:
        words = [*map(str, arguments), "--url", node.url]
        result = await asyncio.to_thread(CliRunner().invoke, main, words, env={"SHOAL_TOKEN": texts[token]})
        assert result.exit_code == 0, result.output
        return result.stdout

    async with running_node(tmp_path) as node, connect(node.url, token=texts["admin"]) as store:
        await remove_tagged(store, "s", "secret")
        for token, options in (("read", ()), ("limited", ()), ("admin", ("--pattern", "s"))):
            await shoal(token, "export", tmp_path / f"{token}.jsonl", *options)
            query = "?stream_pattern=s" if options else ""
            served = await node.call(
                "GET", f"/v1/export{query}", headers={"Authorization": f"Bearer {texts[token]}"}
            )
            for content in (served.body, (tmp_path / f"{token}.jsonl").read_bytes()):
                assert (b"secret" in content) == (token == "read")
        assert '"limited_token":true' in (tmp_path / "limited.jsonl").read_text()
        for token in ("admin", "append", "limited"):
            await store.ask("PUT", f"/v1/stores/{token}")
            options = ("--store", token, "--json", *(() if token == "admin" else ("--no-snapshot",)))
            said = json.loads(await shoal(token, "import", tmp_path / "read.jsonl", *options))
            async with connect(node.url, token=texts["admin"], store=token) as copy:
                found = (
                    (await copy.streams.read_page("s")).begins_at,
                    await has_removed(Board("", copy), "secret"),
                )
                assert (await copy.aggregate("s")).state == {}
            if token == "admin":
                assert (found, said.keys()) == ((1, True), {"stored", "already_there", "left_out"})
            else:
                assert found == (None, False)
                assert (said["without_beginning"], said["not_kept"]) == (["s"], ["removed_names"])
