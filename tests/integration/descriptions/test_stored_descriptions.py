"""Tests that discovered descriptions are kept, limited and removed, with as few writes as possible."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.model.descriptions import discovered
from shoal.model.descriptions.overrides import OverrideChange
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.store.local import LocalStore
from tests.support.fixtures.nodes import opened, small


def named(stream: str, title: str = "Sensor") -> list[StreamDescription]:
    return [StreamDescription(stream, title, fields={"b": FieldDescription("B"), "a": FieldDescription("A")})]


def writes(store: LocalStore) -> dict[str, int]:
    return dict(store._context.memory.revisions)


async def title(store: LocalStore, stream: str) -> str | None:
    return (await store.descriptions.index()).described(stream).title


@pytest.mark.slow
async def test_only_what_changes_is_written_also_after_a_restart(tmp_path: Path) -> None:
    sources = {"list": [each for n in range(1_000) for each in named(f"s{n}")]}
    async with opened(small(tmp_path)) as node:
        assert await node.store("main").descriptions.replace("home", sources) == {}
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        before = writes(store)
        await store.descriptions.replace("home", {"list": sources["list"][::-1], "gone": []})
        assert writes(store) == before
        await store.descriptions.replace("home", {"list": [*named("s0", "New"), *sources["list"][1:]]})
        assert len(writes(store).items() - before.items()) == 1
        assert [await title(store, name) for name in ("s0", "s999")] == ["New", "Sensor"]


async def test_an_input_removes_only_its_own_descriptions(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.descriptions.replace("a", {"one": named("s", "First"), "two": named("s", "Second")})
        await store.descriptions.replace("b", {"one": named("s", "Third")})
        assert await title(store, "s") == "First"
        await store.descriptions.replace("a", {"one": named("moved")})
        assert await title(store, "s") == "Second"
        await store.descriptions.remove_input("a")
        assert await store.descriptions.of_input("a") == {}
        assert await store.descriptions.of_input("b") == {"one": named("s", "Third")}


async def test_a_source_beyond_a_limit_is_refused_until_there_is_room(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        replace = store.descriptions.replace
        huge = StreamDescription("s", fields={f"f{n}": FieldDescription("x" * 80) for n in range(1_000)})
        await replace("a", {"huge": named("s")})
        refused = await replace("a", {"huge": [huge], "small": named("t")})
        assert [*refused] == ["huge"]
        assert "64 KiB" in refused["huge"]
        assert [await title(store, name) for name in "st"] == ["Sensor", "Sensor"]
        many = [StreamDescription(f"*/{n}", is_pattern=True) for n in range(discovered.MAX_PATTERNS + 1)]
        assert "wildcards" in (await replace("a", {"many": many[1:], "last": many[:1]}))["last"]
        assert await replace("a", {"last": many[:1], "many": []}) == {}


async def test_texts_are_cut_to_one_short_line(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        fields = {"v": FieldDescription("\ud800", "k" * 17)}
        sent = StreamDescription("s", "<b>\n\x1b\u202e" + "x" * 500, fields=fields)
        await store.descriptions.replace("a", {"one": [sent]})
        kept = (await store.descriptions.index()).described("s")
        assert (kept.title, kept.fields) == ("<b> " + "x" * 76, {"v": FieldDescription(unit="")})


@pytest.mark.parametrize("hard", [False, True])
async def test_only_a_hard_delete_forgets_a_stream(tmp_path: Path, hard: bool) -> None:
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        sources = {"list": [*named("s"), *named("other")]}
        await store.descriptions.replace("a", sources)
        await store.descriptions.change_override("s", OverrideChange(title="Mine"))
        await store.streams.delete("s", hard=hard)
        for _ in range(2):
            index = await store.descriptions.index()
            assert ("s" in index.exact, "s" in index.overrides) == (not hard, not hard)
            assert "other" in index.exact
            await store.descriptions.replace("a", sources)


async def test_a_damaged_document_is_reported_and_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with opened(small(tmp_path)) as node:
        documents = node.store("main").documents
        name = f"descriptions/{discovered.shard_of('s')}"
        await documents.save(await documents.load(name, lambda content, _: content), b'[{"input":"\xff')
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        assert await title(store, "s") is None
        assert "shoal verify" in caplog.text
        await store.descriptions.replace("a", {"one": named("s")})
        assert await title(store, "s") == "Sensor"
