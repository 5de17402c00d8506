"""The result of an append can be passed wherever a version is expected."""

from __future__ import annotations

import pytest

from shoal.errors import Timeout
from shoal.types import NO_STREAM, NewEvent

EVENTS = [NewEvent("counted", {"n": n}) for n in range(3)]


async def test_reads_snapshots_and_removals_accept_the_result_of_an_append(store):
    streams, snapshots = store.streams, store.snapshots
    version = await streams.append("s", NO_STREAM, EVENTS)
    assert [event.version for event in await streams.read("s", version)] == [2]
    assert (await streams.read_event("s", version)).data == {"n": 2}
    aggregate = await store.aggregate("s", at=version)
    assert (type(aggregate.version), aggregate.state) == (int, {"n": 2})

    await snapshots.save("s", version, {"n": 2})
    assert await snapshots.exists_at("s", version)
    assert type((await snapshots.load_at("s", version)).version) is int
    assert (await streams.scavenge_matching("s*", before_version=version, dry_run=True)).streams[
        0
    ].events == 2
    assert (await streams.scavenge("s", before_version=version)).first_version == 2
    await snapshots.delete_at("s", version, force=True)
    assert not await snapshots.exists("s")


async def test_an_ack_accepts_the_result_of_an_append(store):
    version = await store.streams.append("s", NO_STREAM, EVENTS[:1])
    await store.subscriptions.create("stream", "s", "reader")
    await store.subscriptions.pull("reader", wait_ms=5_000)
    assert await store.subscriptions.ack("s", "reader", version) == version.position


async def test_a_subscription_takes_the_position_from_the_result_of_an_append(store):
    appended = await store.streams.append("s", NO_STREAM, EVENTS[:1])
    assert (await store.subscriptions.create("all", None, "late", start_from=appended)).checkpoint == 1
    await store.subscriptions.create("all", None, "reader")
    with pytest.raises(Timeout):
        await store.subscriptions.wait_for("reader", appended, timeout_ms=0)
    assert (await store.subscriptions.reset("reader", appended)).checkpoint == 1
