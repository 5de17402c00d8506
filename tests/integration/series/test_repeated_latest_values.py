"""A repeated request for latest values reads only the streams that have changed, and is never stale."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from shoal.model.descriptions.overrides import FieldChange, OverrideChange
from shoal.model.time.corrections import Correction
from shoal.sensors.latest import result_cache
from shoal.sensors.latest.reading import read_latest
from shoal.sensors.latest.result_cache import cached_latest
from shoal.storage.engine.damage import Damage
from shoal.store.common.ports import Scope
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import commit, opened, small

NAMES = ["a", "b", "c", "d"]
EARLIER_US = 1_700_000_000_000_000


@pytest.fixture
async def node(tmp_path):
    async with opened(small(tmp_path)) as started:
        yield started


@pytest.fixture
def store(node):
    return node.store("main")


@pytest.fixture
def read(monkeypatch):
    """The streams whose latest values were computed."""
    names = []
    monkeypatch.setattr(
        result_cache,
        "read_latest",
        lambda store, ids, scope: names.extend(ids) or read_latest(store, ids, scope),
    )
    return names


async def send(store, stream, value, at_us=None):
    await store.streams.append(
        stream, ANY_VERSION, [NewEvent("read", {"temperature": value}, occurred_at=at_us)]
    )


async def value_of(store, stream, *patterns):
    (found,) = await cached_latest(store, [stream], Scope(patterns))
    return found.fields[0].value


async def test_both_routes_read_only_what_has_changed(tmp_path, read):
    async with running_node(tmp_path) as node:
        for name in NAMES:
            await node.append(name, {"event_type": "read", "data": {"battery": 3}})
        await node.call("GET", "/v1/latest")
        assert read == NAMES
        await node.append("b", {"event_type": "read", "data": {"battery": 4}})
        await node.call("DELETE", "/v1/streams/d")
        await node.call("PATCH", "/v1/overrides?stream=c", {"title": "Cellar"})
        for path in ("/v1/attention", "/v1/latest") * 2:
            streams = (await node.call("GET", path)).json["streams"]
            assert [(each["title"], each["fields"][0]["value"]) for each in streams] == [
                ("a", 3),
                ("b", 4),
                ("Cellar", 3),
            ]
        assert read == [*NAMES, "b", "c"]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
async def test_the_result_always_equals_a_fresh_one(node, store, seed):
    random = Random(seed)
    for step in range(80):
        name = random.choice(NAMES)
        action = random.random()
        if action < 0.55 or not await store.streams.exists(name):
            at_us = random.choice([None, None, EARLIER_US + random.randrange(3)])
            await send(store, name, random.choice([step, step, -127, None]), at_us)
        elif action < 0.7:
            await store.streams.scavenge(name, keep_versions=random.randint(1, 3), require_snapshot=False)
        elif action < 0.75:
            await store.streams.delete(name)
        elif action < 0.85:
            fields = {"temperature": random.choice([None, FieldChange(valid=(0, step // 2 + 1))])}
            await store.descriptions.change_override(name, OverrideChange(fields=fields))
        elif action < 0.92:
            await store.corrections.add(Correction(str(step), 1, store.head, -1_000_000))
        else:
            await commit(node)
        kept = await cached_latest(store, NAMES, Scope())
        assert msgspec.json.encode(kept) == msgspec.json.encode(await read_latest(store, NAMES, Scope()))


async def test_the_value_of_a_removed_event_is_gone(store):
    await send(store, "a", 71)
    await send(store, "a", 20, EARLIER_US)
    assert await value_of(store, "a") == 71
    await store.streams.scavenge("a", keep_versions=1, require_snapshot=False)
    assert await value_of(store, "a") == 20


async def test_a_null_with_the_same_time_makes_the_value_unusable(store):
    await send(store, "a", 20, EARLIER_US)
    await value_of(store, "a")
    await send(store, "a", None, EARLIER_US)
    (found,) = await cached_latest(store, ["a"], Scope())
    assert found.fields[0].unusable_since_us == EARLIER_US


@pytest.mark.parametrize("change", ["event", "override"])
async def test_a_result_that_a_change_overtakes_is_not_kept(store, monkeypatch, change):
    async def overtaken(*arguments):
        found = await read_latest(*arguments)
        monkeypatch.undo()
        if change == "event":
            await send(store, "a", 21)
        else:
            await store.descriptions.change_override("a", OverrideChange(title="Attic"))
        return found

    await send(store, "a", 20)
    monkeypatch.setattr(result_cache, "read_latest", overtaken)
    await value_of(store, "a")
    assert await cached_latest(store, ["a"], Scope()) == await read_latest(store, ["a"], Scope())


async def test_a_limited_token_gets_no_value_of_a_stream_that_another_token_may_read(store):
    await send(store, "old", 20)
    await send(store, "new", -127)
    await store.descriptions.change_override("new", OverrideChange(continues="old"))
    assert await value_of(store, "new") == 20
    assert msgspec.json.encode(await value_of(store, "new", "new")) == b"null"


async def test_the_value_of_an_event_that_is_found_altered_is_gone(node, store):
    await send(store, "a", 20)
    await send(store, "a", 21)
    await commit(node)
    assert await value_of(store, "a") == 21
    node.report_damage(Damage("main", "altered", "the event is not what was stored", (2, 2)))
    assert await value_of(store, "a") == 20


async def test_more_streams_than_fit_still_save_reads(store, read, monkeypatch):
    names = [f"room-{number}" for number in range(40)]
    for name in names:
        await send(store, name, 20)
    size = len(msgspec.msgpack.encode(await read_latest(store, names, Scope())))
    monkeypatch.setattr(result_cache, "CACHE_BYTES", size * 3 // 4)
    for _ in range(3):
        read.clear()
        for name in names:
            assert await value_of(store, name) == 20
    assert 10 <= len(read) < 40
