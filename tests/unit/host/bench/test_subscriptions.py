"""Tests that the subscription benchmark reports results and counts events correctly.

Latencies of subscriptions are measured from before the append.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from shoal_host.bench.harness.bench import QUICK, Bench, Large
from shoal_host.bench.harness.rows import Row
from shoal_host.bench.scenarios import acks, idle, push, subscriptions

SMALL = msgspec.structs.replace(
    QUICK,
    probe_s=0.02,
    latency_events=20,
    catch_up_events=2_000,
    idle_pairs=4,
    # These times are over at once, as they may be on a busy machine. The results must still make sense.
    push_s=0,
    ack_s=0,
)


async def no_large(bench: Bench) -> Large:
    raise AssertionError("no scenario of subscriptions needs the large store")


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path, SMALL, lambda text: None, no_large)


def check(rows: list[Row], directory: Path, *names: str) -> None:
    """Check that each named row has a value, and that the benchmark left no files behind."""
    assert {row.name for row in rows} == set(names)
    for row in rows:
        assert row.problem is None
        assert row.value is not None
        assert row.value.low <= row.value.median <= row.value.high
        assert row.ratio is None or row.ratio.reference > 0
    assert list(directory.iterdir()) == []


@pytest.mark.slow
async def test_latency(bench: Bench, tmp_path: Path) -> None:
    (row,) = rows = await subscriptions.latency(bench)
    check(rows, tmp_path, "subscription-latency")
    assert row.value is not None
    assert 0 < row.value.median <= row.details["p99_ms"].median


@pytest.mark.slow
async def test_catching_up(bench: Bench, tmp_path: Path) -> None:
    name = "subscription-catch-up"
    check(await subscriptions.catch_up(bench), tmp_path, name, f"{name}-type", f"{name}-50", f"{name}-parked")


@pytest.mark.slow
async def test_push(bench: Bench, tmp_path: Path) -> None:
    (row,) = rows = await push.live(bench)
    check(rows, tmp_path, "subscription-live-sse")
    assert row.value is not None
    assert row.value.low > 0
    assert row.details["acks"].low > 0


@pytest.mark.slow
async def test_idle_subscriptions(bench: Bench, tmp_path: Path) -> None:
    rows = await idle.idle(bench)
    check(rows, tmp_path, "subscription-idle", "subscription-idle-memory")
    assert rows[0].details["error_percent"] >= 0


@pytest.mark.slow
async def test_acks(bench: Bench, tmp_path: Path) -> None:
    rows = await acks.acks(bench)
    check(rows, tmp_path, *(mode.name for mode in acks.MODES))
    costs = {row.name: row.details["journal_bytes_per_ack"].median for row in rows}
    assert costs["subscription-acks"] > costs["subscription-acks-100"] > 0
    assert costs["subscription-acks"] > costs["subscription-acks-lazy"] > 0


def test_the_idle_subscriptions_all_have_different_selections() -> None:
    made = idle.selections()
    kinds = Counter(kind for kind, _ in made)
    assert kinds == {"stream": 500, "event_type": 300, "tags": 100, "event_pattern": 100}
    assert len({repr(selection) for selection in made}) == idle.IDLE


def test_every_second_event_is_of_the_common_type() -> None:
    types = Counter(map(subscriptions.type_at, range(2_000)))
    assert types.pop(subscriptions.COMMON_TYPE) == 1_000
    assert set(types.values()) == {10}


# --- the reader of server-sent events


def event(position: int) -> bytes:
    return b'id: %d\ndata: {"note":"a\\nid: 7"}\n\n' % position


async def count(stream: bytes, size: int, found: list[tuple[int, int]]) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        for start in range(0, len(stream), size):
            yield stream[start : start + size]

    async for arrival in push.count_events(pieces()):
        found.append(arrival)  # noqa: PERF401 - the iteration ends with an error


@pytest.mark.parametrize("size", [1, 2, 7, 33, 1_000])
async def test_the_reader_counts_whole_events_that_arrive_in_pieces(size: int) -> None:
    found: list[tuple[int, int]] = []
    with pytest.raises(ConnectionError):
        await count(event(1) + event(2) + b": still here\n\n" + event(30) + event(31)[:-1], size, found)
    assert (sum(events for events, _ in found), found[-1][1]) == (3, 30)


async def test_the_reader_fails_with_the_error_from_the_server() -> None:
    with pytest.raises(RuntimeError, match="event: end"):
        await count(b'event: end\ndata: {"code":"x"}\n\n', 5, [])
