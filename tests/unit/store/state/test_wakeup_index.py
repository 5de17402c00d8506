"""Tests that the wakeup index passes each new event to the listeners whose filters match it."""

from __future__ import annotations

import pytest

from shoal.base.wildcard import compile_wildcard
from shoal.store.state import wakeup_index as patterns_module
from shoal.store.state.wakeup_index import WakeupIndex


class Listener:
    """A listener that records the positions it receives."""

    def __init__(self):
        self.received = []

    def receive(self, row):
        self.received.append(row[2])


def row(position, stream="s", kind="t", tags=None):
    return (stream, 0, position, b"i" * 16, kind, 1, b"{}", None, None, None, tags, 1, None)


ROWS = [
    row(1, "a-1", "opened"),
    row(2, "a-2", "closed", b'["red","blue"]'),
    row(3, "b-1", "opened", b'["blue"]'),
]


@pytest.mark.parametrize(
    ("routes", "received"),
    [
        ([("stream", "a-1")], [1]),
        ([("stream", "a")], []),
        ([("type", "opened")], [1, 3]),
        ([("type", "opened"), ("type", "closed")], [1, 2, 3]),
        ([("tag", "blue")], [2, 3]),
        ([("tag", "red"), ("tag", "blue")], [2, 2, 3]),
        ([("prefix", "a-")], [1, 2]),
        ([("prefix", "a-1")], [1]),
        ([("prefix", "")], [1, 2, 3]),
        ([("pattern", "*-1")], [1, 3]),
        ([("pattern", "?-2"), ("type", "opened")], [1, 2, 3]),
        ([("any", "")], [1, 2, 3]),
    ],
)
def test_a_row_reaches_only_matching_listeners(routes, received):
    index, listener, other = WakeupIndex(), Listener(), Listener()
    index.join(routes, listener)
    index.join([("stream", "elsewhere")], other)
    index.appended(ROWS)
    assert listener.received == received
    assert other.received == []


def test_a_listener_that_has_left_receives_nothing_and_leaves_no_state():
    index, all_listeners = WakeupIndex(), [Listener() for _ in range(3)]
    routes = [
        [("prefix", "a-"), ("type", "t")],
        [("prefix", "b-"), ("tag", "x")],
        [("any", ""), ("pattern", "*-3"), ("stream", "s")],
    ]
    for each, listener in zip(routes, all_listeners, strict=True):
        index.join(each, listener)
    index.leave(routes[0], all_listeners[0])
    index.appended([row(1, "a-1"), row(2, "b-1")])
    assert [listener.received for listener in all_listeners] == [[], [2], [1, 2]]
    for each, listener in zip(routes[1:], all_listeners[1:], strict=True):
        index.leave(each, listener)
    assert not any(listeners for listeners in index._listeners.values())
    assert not index._lengths
    assert not index._count


def test_a_pattern_is_evaluated_once_per_stream_while_listeners_join_and_leave(monkeypatch):
    evaluated = []

    def compiled(pattern):
        matches = compile_wildcard(pattern)
        return lambda stream_id: evaluated.append((pattern, stream_id)) or matches(stream_id)

    monkeypatch.setattr(patterns_module, "compile_wildcard", compiled)
    index, one, two = WakeupIndex(), Listener(), Listener()
    index.join([("pattern", "*-1")], one)
    for position in range(1, 4):
        index.appended([row(position, "a-1"), row(position + 10, "a-2")])
        index.leave([("pattern", "*-1")], one)
        index.join([("pattern", "*-1")], one)
    assert evaluated == [("*-1", "a-1"), ("*-1", "a-2")]
    index.join([("pattern", "*-2")], two)
    index.leave([("pattern", "*-1")], one)
    index.appended([row(4, "a-1"), row(5, "a-2")])
    assert (one.received, two.received) == ([1, 2, 3], [5])


@pytest.mark.slow
def test_the_pattern_cache_is_bounded(monkeypatch):
    monkeypatch.setattr(patterns_module, "MAX_CACHED", 20)
    index = WakeupIndex()
    always = Listener()
    index.join([("pattern", "?-*")], always)
    for number in range(500):
        listener, routes = Listener(), [("pattern", f"*-{number}")]
        index.join(routes, listener)
        index.appended([row(position, f"s-{number + position}") for position in range(30)])
        index.leave(routes, listener)
        assert listener.received == [0]
        patterns = index._patterns
        assert sum(1 + len(found) for found in patterns._found.values()) <= 20 + 3
        assert len(patterns._known) <= 2 * 2 + patterns_module.SPARE
    assert len(always.received) == 500 * 30


def test_two_prefixes_of_the_same_length_are_independent():
    index, left, right = WakeupIndex(), Listener(), Listener()
    index.join([("prefix", "a-")], left)
    index.join([("prefix", "b-")], right)
    index.leave([("prefix", "a-")], left)
    index.appended(ROWS)
    assert (left.received, right.received) == ([], [3])
