"""Calls that succeed, but probably not as their caller has meant."""

from __future__ import annotations

import warnings

import pytest

from shoal.errors import RemovedEventsWarning, Timeout
from shoal.types import NO_STREAM, NewEvent


async def test_a_reset_to_the_beginning_warns_of_removed_events_that_could_match(store):
    for stream in ("cut", "deleted"):
        await store.streams.append(stream, NO_STREAM, [NewEvent(each, {}, tags=[each]) for each in "ab"])
    await store.streams.scavenge("cut", keep_versions=1, require_snapshot=False)
    await store.streams.delete("deleted")
    selectors = {
        "stream": ["cut", "deleted"],
        "event_pattern": ["c*", "d*"],
        "event_type": ["a", "b"],
        "tags": [["a", "b"], {"all": ["a", "b"]}],
        "event_payload": [{"n": 1}],
        "all": [None],
    }
    for kind, (affected, *others) in selectors.items():
        await store.subscriptions.create(kind, affected, kind)
        with warnings.catch_warnings(record=True, action="always") as warned:
            for to in ("end", 1, 0, "beginning"):
                await store.subscriptions.reset(kind, to)
            for selector in others:
                await store.subscriptions.update(kind, selector=selector)
                await store.subscriptions.reset(kind, "beginning")
        assert [(each.category, each.filename) for each in warned] == [(RemovedEventsWarning, __file__)] * 2


async def test_a_warning_that_is_an_error_does_not_fail_a_stored_change(store, caplog):
    await store.streams.append("cut", NO_STREAM, [NewEvent("t", {})] * 2)
    await store.streams.scavenge("cut", keep_versions=1, require_snapshot=False)
    await store.subscriptions.create("stream", "cut", "sub", start_from="end")
    with warnings.catch_warnings(action="error"):
        assert (await store.subscriptions.reset("sub", "beginning")).checkpoint == 0
    assert "starts again" in caplog.text


async def test_a_timeout_quotes_the_last_failure_of_an_awaited_event(store):
    await store.subscriptions.create("all", None, "sub")
    for stream in "ab":
        await store.streams.append(stream, NO_STREAM, [NewEvent("t", {})])
    for reason in ("earlier", "KeyError\x1b"):
        (event,) = await store.subscriptions.pull("sub", 1)
        await store.subscriptions.nack("sub", [event.lease], delay_ms=0, reason=reason)
    with pytest.raises(Timeout, match=r"position 1 last failed with: KeyError\\"):
        await store.subscriptions.wait_for("sub", 2, 0)
    with pytest.raises(Timeout, match=r"wait longer$"):
        await store.subscriptions.wait_for("sub", 2, 0, stream_id="b")
    await store.streams.delete("b", force=True)
    await store.subscriptions.wait_for("sub", 2, 0, stream_id="b")
