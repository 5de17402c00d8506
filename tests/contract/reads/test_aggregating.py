"""Tests for exact sums, and that aggregating up to a time uses when events happened, not when they arrived."""

from __future__ import annotations

from decimal import Decimal

import msgspec
import pytest

from shoal import aggregator
from shoal.accel.aggregate import sum_field
from shoal.errors import BeginningRemoved, InvalidRequest, NotFound
from shoal.types import ANY_VERSION, NewEvent


def day(number: int) -> str:
    return f"2024-03-{number:02}T00:00:00Z"


async def append_days(store, *days: int) -> None:
    events = [NewEvent("t", {"n": {"$sum": each}, "day": each}, occurred_at=day(each)) for each in days]
    await store.streams.append("s", ANY_VERSION, events)


async def append_sums(store, stream_id: str, *numbers: str) -> None:
    events = [NewEvent("t", msgspec.Raw(b'{"n":{"$sum":%b}}' % each.encode())) for each in numbers]
    await store.streams.append(stream_id, ANY_VERSION, events)


async def test_a_fold_until_a_time_leaves_out_later_events_and_snapshots_of_them(store):
    await append_days(store, 2, 16, 4, 8, 30)
    await store.snapshots.save("s", 0, {"n": {"$sum": 102}})
    await store.snapshots.save("s", 2, {"n": {"$sum": 122}})

    async def folded(until: int, **more):
        result = await store.aggregate("s", until=day(until), **more)
        return result.version, result.state

    assert await folded(8) == (3, {"n": 114, "day": 8})
    assert await folded(8, at=2) == (2, {"n": 106, "day": 4})
    assert await folded(8, fold="right") == (3, {"n": 14, "day": 2})
    assert await folded(16) == (3, {"n": 130, "day": 8})
    assert (await store.aggregate("s", until="9999-12-31T23:59:59.999999Z")).state["n"] == 160
    with pytest.raises(NotFound, match="occurred at or before 2024-03-01"):
        await folded(1)
    with pytest.raises(InvalidRequest, match="until must be a time"):
        await store.aggregate("s", until="yesterday")


async def test_removed_events_count_only_when_they_had_certainly_happened(store):
    await append_days(store, 16, 2, 4)
    await store.snapshots.save("s", 0, {"n": {"$sum": 16}})
    await store.streams.scavenge("s", keep_versions=2)
    with pytest.raises(BeginningRemoved, match="unknown which of them had happened"):
        await store.aggregate("s", until=day(8))
    arrived = (await store.streams.read_event("s", 1)).timestamp
    assert (await store.aggregate("s", until=arrived)).state["n"] == 22


async def test_exact_sums_have_the_digits_that_were_written(store):
    sums = {
        ("0.10", "0.20"): 0.3,
        ("1", "0.1", "0.1234567890123456789"): Decimal("1.2234567890123456789"),
        ("1e30", "1e-30"): Decimal(f"1{'0' * 30}.{'0' * 29}1"),
        ("1e308", "1e308"): 2 * 10**308,
        ("1e-999999999", "1e-999999999"): Decimal("2e-999999999"),
    }
    for index, (numbers, total) in enumerate(sums.items()):
        name = str(index)
        await append_sums(store, name, *numbers)
        assert (await store.aggregate(name, exact=True)).state == {"n": total}
        events = await store.streams.read(name)
        assert aggregator.aggregate(events, exact=True) == {"n": total}
        assert sum_field(events, "n", exact=True) == total
        saved = await store.aggregate(name, finalize=False, exact=True)
        await store.snapshots.save(name, saved.version, saved.state)
        assert (await store.aggregate(name, exact=True)).state == {"n": total}
        assert aggregator.aggregate([], await store.snapshots.load(name), exact=True) == {"n": total}
    await append_sums(store, "floats", "0.10", "0.20")
    assert (await store.aggregate("floats")).state == {"n": 0.1 + 0.2}


async def test_a_sum_with_too_many_digits_is_refused_with_the_remedy(store):
    await append_sums(store, "s", "1", "1e-999999999")
    with pytest.raises(InvalidRequest, match=r"field 'n' .* exact=false"):
        await store.aggregate("s", exact=True)
    assert (await store.aggregate("s")).state == {"n": 1}


async def test_an_exponent_too_small_for_a_decimal_counts_as_zero(store):
    await append_sums(store, "s", "1", f"1e-{'9' * 30}")
    assert (await store.aggregate("s", exact=True)).state == {"n": 1}
