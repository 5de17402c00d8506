"""The default retention policy of the agent's streams is set once, and never overrides a user's choice."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import shoal
from shoal.errors import Forbidden
from shoal.store.api import Store
from shoal.types import NewEvent
from shoal_device.retention import (
    KEPT_BYTES,
    LARGE_EVENT_BYTES,
    MARK,
    POLLS_AFTER_REFUSAL,
    RETENTION_SET,
    DefaultRetention,
)

STREAMS = ("board-n1", "board-n1-minutes")


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[Store]:
    async with shoal.open(data_dir=tmp_path) as opened:
        await opened.streams.append(STREAMS[0], -2, [NewEvent("board_agent_started", {"hostname": "n1"})])
        yield opened


async def start_agent(store: Store, reports: list[str] | None = None, kept_bytes: int = KEPT_BYTES) -> None:
    """Apply the default retention policy, as an agent does at startup."""
    messages = [] if reports is None else reports
    await DefaultRetention(store, STREAMS, messages.append, kept_bytes).ensure()


async def policies(store: Store) -> dict[str, int | None]:
    return {policy.pattern: policy.max_bytes for policy in await store.retention.list()}


async def test_both_streams_get_a_limit_in_bytes(store: Store) -> None:
    await start_agent(store)
    assert await policies(store) == dict.fromkeys(STREAMS, KEPT_BYTES)


async def test_a_changed_or_removed_policy_is_not_restored_even_after_a_scavenge(store: Store) -> None:
    await start_agent(store)
    await store.retention.set(STREAMS[0], max_bytes=5)
    await store.retention.remove(STREAMS[1])
    state = await store.aggregate(STREAMS[0], finalize=False)
    await store.snapshots.save(STREAMS[0], state.version, state.state)
    await store.streams.append(STREAMS[0], -2, [NewEvent("board_agent_started", {})])
    await store.streams.scavenge(STREAMS[0], keep_versions=1)
    await start_agent(store)
    assert await policies(store) == {STREAMS[0]: 5}


async def test_the_defaults_are_built_in_whatever_policies_the_owner_has(store: Store) -> None:
    await store.retention.set("board-*", max_age_ms=1_000_000)
    await start_agent(store)
    found = {each.name: (each.built_in, each.roll_up_ms) for each in await store.retention.list()}
    assert found == {"board-*": (False, None)} | dict.fromkeys(STREAMS, (True, 3_600_000))


async def test_the_policy_of_an_earlier_agent_is_converted_and_a_removed_one_stays_away(store: Store) -> None:
    await store.streams.append(STREAMS[0], -2, [NewEvent(RETENTION_SET, {MARK: KEPT_BYTES})])
    await store.retention.set(STREAMS[0], max_bytes=KEPT_BYTES)
    await start_agent(store)
    (policy,) = await store.retention.list()
    assert (policy.name, policy.built_in, policy.roll_up_ms) == (STREAMS[0], True, 3_600_000)


async def test_no_default_is_set_if_it_would_remove_existing_events(store: Store) -> None:
    await store.streams.append(STREAMS[0], -2, [NewEvent("board_measured", {})] * 10)
    reports: list[str] = []
    await start_agent(store, reports, kept_bytes=10 * LARGE_EVENT_BYTES)
    assert await policies(store) == {}
    assert len(reports) == 1
    assert "shoal retention set 'board-n1*'" in reports[0]


async def test_a_refusal_is_logged_once_and_retried_later(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Refusing:
        async def provide(self, *_: Any, **__: Any) -> None:
            raise Forbidden("this needs the role admin, the token has append")

    reports: list[str] = []
    retention = DefaultRetention(store, STREAMS, reports.append)
    with monkeypatch.context() as patched:
        patched.setattr(store, "retention", Refusing())
        for _ in range(POLLS_AFTER_REFUSAL + 1):
            await retention.ensure()
    assert len(reports) == 1
    assert "admin" in reports[0]
    for _ in range(POLLS_AFTER_REFUSAL):
        await retention.ensure()
    assert await policies(store) == dict.fromkeys(STREAMS, KEPT_BYTES)


async def test_the_default_can_be_set_before_the_first_reading(tmp_path: Path) -> None:
    async with shoal.open(data_dir=tmp_path) as empty:
        await start_agent(empty)
        assert await policies(empty) == dict.fromkeys(STREAMS, KEPT_BYTES)
