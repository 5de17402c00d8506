"""The work of a table's import follows its rows, and not its streams or the size of the store."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from uuid import UUID, uuid5

import msgspec
import pytest

from shoal.errors import BodyTooLarge, Forbidden
from shoal.store.streams.streams import LocalStreams
from shoal.types import ANY_VERSION, JSON, NewEvent, StreamWrite
from shoal_host.event_files import event_ids, spool
from shoal_host.event_files.table_columns import Columns
from tests.support.fixtures.table_imports import Tables

BY_ORDER = ("--stream-column", "order", "--number-column", "n")
TIMED = (*BY_ORDER, "--time-column", "time")
ORDERS = 100


def table(steps: Iterable[int], orders: Iterable[int] = range(ORDERS)) -> str:
    """Return a table in which the orders take turns."""
    rows = [f"2026-01-10T10:{step:02}Z,{order:03},{step}\n" for step in steps for order in orders]
    return "".join(["time,order,n\n", *rows])


def stored(shoal: Tables) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for event in asyncio.run(shoal.store.streams.read_all()):
        found.setdefault(event.stream_id, []).append(event.data["n"])
    return found


def each_order(*steps: int, orders: Iterable[int] = range(ORDERS)) -> dict[str, list[int]]:
    return {f"s{order:03}": [*steps] for order in orders}


@pytest.fixture
def shoal(tmp_path: Path) -> Tables:
    return Tables(tmp_path)


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the calls of the store, and the streams that it lists. Each append is a sync, even if it is refused."""
    counts = Counter[str]()

    def count(name: str, kind: str) -> None:
        real = getattr(LocalStreams, name)

        async def counted(*arguments: Any, **given: Any) -> Any:
            counts[kind] += 1
            result = await real(*arguments, **given)
            counts["listed"] += len(getattr(result, "streams", ()))
            return result

        monkeypatch.setattr(LocalStreams, name, counted)

    for name in ("append", "append_many"):
        count(name, "appends")
    count("read_page", "reads")
    count("list_page", "listings")
    return counts


@pytest.mark.parametrize("options", [TIMED, BY_ORDER])
def test_short_streams_share_their_appends_when_new_repeated_and_grown(shoal: Tables, calls, options) -> None:
    for steps, orders, known, existing in [(2, 80, 0, 0), (2, 80, 160, 80), (3, 100, 160, 80)]:
        calls.clear()
        output = shoal.send(table(range(steps), range(orders)), *options, "--json", "--yes")
        assert f'{{"events":{steps * orders},"streams":{orders},"already_there":{known}}}' in output
        assert calls["appends"] <= 3
        assert (calls["listings"], calls["reads"]) == (1, existing)
        assert stored(shoal) == each_order(*range(steps), orders=range(orders))


def test_tables_that_overlap_store_each_row_once(shoal: Tables) -> None:
    shoal.send(table([0, 1, 1]), *TIMED)
    assert "200 of 400 already there" in shoal.send(table([1, 1, 1, 2]), *TIMED)
    assert stored(shoal) == each_order(0, 1, 1, 1, 2)


def test_a_batch_limits_the_rows_of_streams_that_share_it(shoal: Tables) -> None:
    shoal.send(table(range(3), range(6)) + table(range(9), [3, 7]).partition("\n")[2], *TIMED, "--batch", "7")
    events = asyncio.run(shoal.store.streams.read_all())
    assert [*Counter(event.epoch_us for event in events).values()] == [6, 3, 7, 5, 6, 7, 2]
    assert [event.stream_id for event in events] == sorted(event.stream_id for event in events)


def test_a_small_table_does_not_list_a_large_store_and_still_finds_its_streams(shoal: Tables, calls) -> None:
    shoal.send(table([0], range(250)), *TIMED)
    calls.clear()
    assert "store rows again" in shoal.send(
        table([1], [0]) + "2026-01-10T10:00Z,249,0\n", *TIMED, "--tag", "x", code=1
    )
    assert calls["listed"] <= 10


def test_unsorted_streams_ask_for_the_policies_once(shoal: Tables, monkeypatch) -> None:
    asked = []

    async def policies(_self: object) -> list[Any]:
        asked.append(1)
        return []

    monkeypatch.setattr(type(shoal.store.retention), "list", policies)
    shoal.send(table([0]) + table([0]).partition("\n")[2].replace("2026", "2025"), *TIMED)
    assert len(asked) == 1


def test_the_streams_before_a_refused_one_are_stored(shoal: Tables) -> None:
    shoal.send(table([5], [40]), *TIMED)
    output = shoal.send(table(range(2)), *TIMED, "--expected-version", "none", code=3)
    assert "'s040'" in output
    assert "80 events were appended before this" in output
    assert stored(shoal) == each_order(0, 1, orders=range(40)) | {"s040": [5]}


def test_a_deleted_stream_among_others_needs_its_option(shoal: Tables) -> None:
    shoal.send(table(range(2)), *TIMED)
    shoal("delete", "s040")
    assert "--reuse-ids does that" in shoal.send(table(range(2)), *TIMED, code=3)
    assert "198 of 200 already there" in shoal.send(table(range(2)), *TIMED, "--reuse-ids")
    assert stored(shoal) == each_order(0, 1)


def test_the_removed_rows_of_a_short_stream_are_counted(shoal: Tables) -> None:
    shoal.send(table(range(3)), *TIMED)
    asyncio.run(shoal.store.streams.scavenge("s040", keep_versions=1, require_snapshot=False))
    assert "298 of 400 already there, 2 of 400 removed" in shoal.send(table(range(4)), *TIMED)


def test_a_node_that_takes_few_streams_at_once_gets_the_same_questions_and_rows(
    shoal: Tables, monkeypatch
) -> None:
    real = LocalStreams.append_many

    async def limited(self: LocalStreams, writes: list[StreamWrite], **given: Any) -> Any:
        if len(writes) > 30:
            raise BodyTooLarge("too many writes", pointer="/writes")
        return await real(self, writes, **given)

    monkeypatch.setattr(LocalStreams, "append_many", limited)
    assert "--time-column time" in shoal.send(table(range(2)), *BY_ORDER, code=1)
    shoal.send(table(range(2)), *TIMED)
    assert stored(shoal) == each_order(0, 1)


def test_a_refusal_after_a_lost_response_sends_no_row_again(shoal: Tables, monkeypatch) -> None:
    real = LocalStreams.append_many

    async def revoked(*arguments: Any, **given: Any) -> None:
        await real(*arguments, **given)
        error = Forbidden("the token was revoked")
        error.outcome = "unknown"
        raise error

    monkeypatch.setattr(LocalStreams, "append_many", revoked)
    output = shoal.send(table([0]), *TIMED, "--no-deduplicate", code=6)
    assert "lines 2 to 101 may be stored or not" in output
    assert stored(shoal) == each_order(0)


def store_with_chained_ids(shoal: Tables, stream_id: str, steps: Iterable[int]) -> None:
    """Store rows as the releases did that had no row ids."""
    last = uuid5(UUID("5a3c9c1e-62f7-5d0b-9d5e-6f1f0c8f4b2a"), stream_id)
    for step in steps:
        time = f"2026-01-10T10:{step:02}:00.000000Z"
        data = f'{{"n":{step}}}'
        metadata = f'{{"occurred_at":"{time}"}}'
        last = uuid5(last, f'["t",{data},{metadata},null,"{time}"]')
        event = NewEvent("t", data.encode(), msgspec.Raw(metadata), None, str(last), JSON, time)
        asyncio.run(shoal.store.streams.append(stream_id, ANY_VERSION, [event]))


@pytest.mark.parametrize(("steps", "known"), [([0, 1, 1, 2], 3), ([1, 1, 2], 2)])
def test_rows_with_chained_ids_are_recognised_among_short_streams(shoal: Tables, steps, known) -> None:
    store_with_chained_ids(shoal, "s040", [0, 1, 1])
    assert f"({known} of {ORDERS * len(steps)} already there)" in shoal.send(table(steps), *TIMED)
    assert stored(shoal) == each_order(*steps) | {"s040": [0, 1, 1, 2]}


def test_deleted_rows_with_chained_ids_are_refused_among_short_streams(shoal: Tables) -> None:
    store_with_chained_ids(shoal, "s040", [0, 1])
    shoal("delete", "s040")
    assert "--reuse-ids does that" in shoal.send(table(range(2)), *TIMED, code=3)


@pytest.mark.parametrize("options", [TIMED, ("--time-column", "time")])
def test_each_row_is_converted_once(shoal: Tables, monkeypatch, options) -> None:
    real = Columns.event
    lines = []

    def event(self: Columns, row: Any) -> Any:
        lines.append(row.line)
        return real(self, row)

    monkeypatch.setattr(Columns, "event", event)
    shoal.send(table([0]), *options)
    assert lines == [*range(2, ORDERS + 2)]


def test_rows_that_have_left_memory_keep_their_order_and_their_ids(tmp_path: Path, monkeypatch) -> None:
    steps = [3, 1, 3, 7, 1, 0, 9, 3, 9, 7, 0, 3, 5, 5, 1]
    text = table(steps, range(2))
    in_memory = Tables(tmp_path)
    in_memory.send(text, *TIMED)
    monkeypatch.setattr(event_ids, "COUNTED_ROWS", 2)
    monkeypatch.setattr(spool, "HELD_BYTES", 1_000)
    assert "(already there)" in in_memory.send(text, *TIMED)
    on_disk = Tables(tmp_path)
    on_disk.send(text, *TIMED)
    assert stored(on_disk) == each_order(*steps, orders=range(2))


def test_cells_of_several_lines_are_stored_once(shoal: Tables) -> None:
    text = "order,n,note\n" + "".join(f'{order:03},1,"- a\n- b"\n' for order in range(ORDERS))
    shoal.send(text, *BY_ORDER)
    assert "(already there)" in shoal.send(text, *BY_ORDER)
    assert shoal.data("s099") == [{"n": 1, "note": "- a\n- b"}]


def test_the_times_of_a_clock_that_was_never_set_are_stored_once(shoal: Tables) -> None:
    text = table(range(2), range(2)).replace("2026", "1970")
    shoal.send(text, *TIMED)
    assert "(already there)" in shoal.send(text, *TIMED)
    assert shoal.times("s001") == ["1970-01-10T10:00", "1970-01-10T10:01"]


def test_the_first_fault_is_reported_although_the_rows_are_read_ahead(shoal: Tables) -> None:
    text = "time,n\n2026-10-25 02:30,1\n2026-10-25 05:00,1\n2026-10-25 06:00,x\n"
    options = ("--time-column", "time", "--number-column", "n", "--time-zone", "Europe/Berlin")
    assert "line 2: 2026-10-25 02:30:00 came twice" in shoal.send(text, *options, code=2)
