"""Tests for the causation API, which finds the causes and effects of events and their correlated events."""

from __future__ import annotations

import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.errors import Ambiguous, InvalidRequest, NotFound
from shoal.store.api import Store


@pytest.fixture
def store(store: Store) -> Store:
    return store


async def append(store: Store, stream: str, event_id: str, cause: object = None, **metadata: object) -> None:
    if cause is not None:
        metadata["causation_id"] = cause
    await store.streams.append(stream, ANY_VERSION, [NewEvent("t", {}, metadata or None, event_id=event_id)])


def ids(events) -> list[str]:
    return [event.event_id for event in events]


async def test_causes_and_effects_are_followed_across_streams(store: Store) -> None:
    await append(store, "orders", "a/1 ?")
    await append(store, "payments", "b", "a/1 ?", correlation_id="order/7")
    await append(store, "mail", "c", "a/1 ?", correlation_id="order/7", binary=b"\xff")
    await append(store, "stock", "d", "b", correlation_id="order/8")
    causation = store.causation
    assert await causation.get_cause("a/1 ?") is None
    cause = await causation.get_cause("d")
    assert (cause.event_id, cause.stream_id, cause.ambiguous) == ("b", "payments", False)
    assert ids(await causation.get_effects("a/1 ?")) == ["b", "c"]
    assert await causation.get_effects("d") == []
    assert ids(await causation.get_correlated("order/7")) == ["b", "c"]
    assert await causation.get_correlated("order") == []
    chain = await causation.get_chain("d")
    assert (ids(chain), chain.cycle, chain.truncated, chain.missing_cause) == (
        ["a/1 ?", "b", "d"],
        False,
        False,
        None,
    )
    graph = await causation.build_graph("b")
    assert (ids(graph.nodes), graph.root) == (["a/1 ?", "b", "c", "d"], "a/1 ?")
    assert [(edge.cause, edge.effect) for edge in graph.edges] == [("a/1 ?", "b"), ("a/1 ?", "c"), ("b", "d")]
    assert '"b" -> "d";' in causation.to_dot(graph)
    assert "e2 --> e4" in causation.to_mermaid(graph)
    assert ids((await causation.build_graph("order/7")).nodes) == ["b", "c"]


async def test_an_id_of_several_streams_resolves_to_the_latest_earlier_event(store: Store) -> None:
    await append(store, "x", "early", "1")
    await append(store, "a", "1")
    await append(store, "x", "of-a", "1")
    await append(store, "b", "1")
    await append(store, "x", "of-b", "1")
    await append(store, "c", "1", "1")
    causation = store.causation
    causes = [await causation.get_cause(each) for each in ("early", "of-a", "of-b")]
    assert [(each.stream_id, each.ambiguous) for each in causes] == [("a", True), ("a", True), ("b", True)]
    effects = [ids(await causation.get_effects("1", stream)) for stream in "abc"]
    assert effects == [["early", "of-a"], ["of-b", "1"], []]
    assert [(each.stream_id, each.ambiguous) for each in await causation.get_chain("1", "c")] == [
        ("b", True),
        ("c", False),
    ]
    graph = await causation.build_graph("1", "b")
    assert [each.ambiguous for each in graph.nodes] == [True, False, False]
    assert '"4" -> "6";' in causation.to_dot(graph)
    for call in (causation.get_cause, causation.get_effects, causation.get_chain, causation.build_graph):
        with pytest.raises(Ambiguous) as raised:
            await call("1")
        assert [each["stream_id"] for each in raised.value.facts["candidates"]] == ["a", "b", "c"]
        with pytest.raises(NotFound):
            await call("1", "x")
        with pytest.raises(InvalidRequest):
            await call("")


async def test_cycles_are_reported_and_not_followed(store: Store) -> None:
    for event_id, cause in (("hen", "egg"), ("egg", "hen"), ("meal", "egg"), ("self", "self")):
        await append(store, "farm", event_id, cause)
    for event_id, members in (("meal", ["hen", "egg", "meal"]), ("self", ["self"])):
        chain, graph = await store.causation.get_chain(event_id), await store.causation.build_graph(event_id)
        assert (ids(chain), chain.cycle, chain.truncated) == (members, True, False)
        assert (ids(graph.nodes), len(graph.edges), graph.cycle) == (members, len(members), True)


async def test_a_deleted_cause_is_missing_and_only_a_string_is_an_id(store: Store) -> None:
    await append(store, "a", "7")
    await append(store, "b", "effect", "7")
    for number, value in enumerate((7, ["7"], {"causation_id": "7"}, "")):
        await append(store, "b", f"odd-{number}", value)
        assert await store.causation.get_cause(f"odd-{number}") is None
    assert ids(await store.causation.get_effects("7")) == ["effect"]
    await store.streams.delete("a")
    chain = await store.causation.get_chain("effect")
    assert (ids(chain), chain.missing_cause) == (["effect"], "7")
    with pytest.raises(NotFound, match="no readable event"):
        await store.causation.get_cause("effect")


async def test_limits_are_reported_and_lists_are_read_in_pages(store: Store) -> None:
    events = [
        NewEvent("t", {}, {"causation_id": str(n - 1), "correlation_id": "c"}, event_id=str(n))
        for n in range(25)
    ]
    await store.streams.append("s", ANY_VERSION, events)
    causation = store.causation
    assert ids(await causation.get_correlated("c")) == ids(events)
    assert ids(await causation.get_correlated("c", count=12)) == ids(events[:12])
    chain = await causation.get_chain("24", limit=3)
    assert (ids(chain), chain.truncated) == (["22", "23", "24"], True)
    assert not (await causation.get_chain("24", limit=25)).truncated
    graph = await causation.build_graph("1", limit=4)
    assert (ids(graph.nodes), graph.truncated) == (["0", "1", "2", "3"], True)
    assert "size limit" in causation.to_dot(graph)
    assert not (await causation.build_graph("1", limit=25)).truncated
    with pytest.raises(InvalidRequest):
        await causation.get_chain("24", limit=0)


async def test_a_trace_without_a_limit_is_whole_or_raises(store: Store, monkeypatch) -> None:
    for number in range(4):
        await append(store, "steps", f"e{number}", f"e{number - 1}" if number else None)
    monkeypatch.setattr("shoal.store.common.causation_walk.MAX_EVENTS", 3)
    for trace in (store.causation.get_chain, store.causation.build_graph):
        with pytest.raises(InvalidRequest, match="pass a limit"):
            await trace("e3")
        assert (await trace("e3", limit=10_000)).truncated
    assert ids((await store.causation.get_chain("e2")).events) == ["e0", "e1", "e2"]
