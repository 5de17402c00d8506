"""Titles, units, totals and NaN are read and reported, and no reading is mistaken for them."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from shoal.errors import Forbidden
from shoal.store.streams.streams import LocalStreams
from tests.support.fixtures.table_imports import Tables

TIME = ("--time-column", "time")
NUMBER = ("--number-column", "mm")
HEADER, ROWS = "no,time,mm\n", "1,2026-01-01T06:00Z,3\n2,2026-01-02T06:00Z,4\n"
ANY_OPTIONS = pytest.mark.parametrize("options", [(), TIME, NUMBER, TIME + NUMBER])
HISTORY = ("--stream-column", "entity_id", "--time-column", "last_changed", "--number-column", "state")


class Board(Tables):
    def rain(self) -> list[float]:
        return [float(row["mm"]) for row in self.data()]

    def remove_before(self, version: int) -> None:
        asyncio.run(self.store.streams.scavenge("s", before_version=version, require_snapshot=False))


@pytest.fixture
def board(tmp_path: Path) -> Board:
    return Board(tmp_path)


@pytest.mark.parametrize("title", ['"Title: pond"\n', "Model,RC-5\nSerial,EF1\n"])
@pytest.mark.parametrize("name", ["#", "Error", "# of scan"])
def test_a_title_is_found_above_names_that_also_mean_no_reading(board: Board, title: str, name: str) -> None:
    assert "above the column names" in board.send(f"{title}{name},time,mm\n{ROWS}", "--yes")
    assert [row[name] for row in board.data()] == ["1", "2"]


@ANY_OPTIONS
@pytest.mark.parametrize("units", [",,-", "-,,-", "-,,", ",,mm\n,,-"])
def test_a_row_of_dashes_is_left_out(board: Board, units: str, options: Any) -> None:
    assert "left out line 2, a row of units" in board.send(f"{HEADER}{units}\n{ROWS}", *options, "--yes")
    assert board.rain() == [3, 4]


def test_rows_below_dashes_keep_the_ids_from_when_the_dashes_were_stored(board: Board) -> None:
    board.send('{"a":"","mm":"-"}\n{"a":"x","mm":"3"}\n', name="a.jsonl")
    assert "(already there)" in board.send("a,mm\n,-\nx,3\n")


@ANY_OPTIONS
@pytest.mark.parametrize("totals", ["Total,,7\n", ",Summe:,7", "\nSum,,7\nAverage,,3.5\n\n"])
def test_totals_are_left_out(board: Board, totals: str, options: Any) -> None:
    assert "a row of totals" in board.send(HEADER + ROWS + totals, *options, "--yes")
    assert board.rain() == [3, 4]


@ANY_OPTIONS
def test_a_reading_with_a_time_is_neither_units_nor_totals(board: Board, options: Any) -> None:
    board("append", "s", "t", "0")  # only a new stream brings a question about the dates
    assert "warning" not in board.send(
        f"{HEADER}-,2026-01-01T05:00Z,-\n{ROWS}Total,2026-01-03T06:00Z,7\n", *options
    )
    assert len(board.data()) == 1 + 4


def test_doubtful_totals_are_stored_with_a_warning_or_refused(board: Board) -> None:
    assert "line 3 may be a row of totals" in board.send("meter,mm\nshed,3\nTotal,3\n")
    assert board.rain() == [3, 3]
    assert "line 4, column 'time'" in board.send(f"{HEADER}{ROWS}Total,,7\n{ROWS}", *TIME, code=2)
    assert "line 4, column 'time'" in board.send(f"{HEADER}{ROWS}3,,7\n", *TIME, code=2)


@pytest.mark.parametrize("form", ["{}\n{}\n", "[{},\n{}]"])
def test_nan_and_infinity_in_json_become_null(board: Board, form: str) -> None:
    text = form.format('{"a": NaN, "b": "NaN \\" inf"}', '{"a": -Infinity, "c": [1.5, inf]}')
    assert "3 values without a reading became null (2 in 'a', 1 in 'c')" in board.send(text, name="a.json")
    assert board.data() == [{"a": None, "b": 'NaN " inf'}, {"a": None, "c": [1.5, None]}]


@pytest.mark.parametrize(
    ("cell", "decimal", "number"),
    [
        ("1,234", "comma", 1.234),
        ("1,234", "point", 1234),
        ("1.234", "comma", 1234),
        ("1.234", "point", 1.234),
    ],
)
def test_the_option_in_the_message_decides_a_number(
    board: Board, cell: str, decimal: str, number: float
) -> None:
    assert f"--decimal {decimal}" in board.send(f"a;mm\nx;{cell}\n", *NUMBER, code=2)
    output = board.send(f"a;mm\nx;{cell}\n", *NUMBER, "--decimal", decimal)
    assert board.rain() == [number]
    assert ("is read as 1234" in output) == (number == 1234)


def days(*numbers: int) -> str:
    return "time,mm\n" + "".join(f"2026-01-{day:02}T06:00Z,{day}\n" for day in numbers)


@pytest.mark.parametrize("options", [(), TIME, (*TIME, "--batch", "2")])
def test_removed_events_are_not_said_to_be_there(board: Board, options: Any) -> None:
    board.send(days(1, 2, 3, 4, 5), *options, "--yes")
    board.remove_before(3)
    output = board.send(days(1, 2, 3, 4, 5, 6), *options)
    assert "(2 of 6 already there, 3 of 6 removed earlier and not stored again)" in output
    board.remove_before(5)
    assert '"already_there":1,"removed":5' in board.send(days(1, 2, 3, 4, 5, 6), *options, "--json")


def test_removed_events_are_found_among_scattered_rows(board: Board) -> None:
    board.send(days(*range(1, 20)), *TIME)
    board.remove_before(2)
    assert "(2 of 4 already there, 1 of 4 removed" in board.send(days(19, 1, 4, 25), *TIME)


def test_a_single_removed_event_is_not_said_to_be_there(board: Board) -> None:
    board("append", "s", "t", "1", "--event-id", "one")
    board("append", "s", "t", "2")
    board.remove_before(1)
    assert "(removed earlier" in board("append", "s", "t", "1", "--event-id", "one").output


def test_a_token_that_may_not_read_can_send_a_file_again(
    board: Board, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def forbidden(*_arguments: Any) -> None:
        raise Forbidden("the token may not read")

    board.send(days(1), "--yes")
    monkeypatch.setattr(LocalStreams, "read_page", forbidden)
    assert "(sent before)" in board.send(days(1))


def history(*rows: str) -> str:
    lines = [f"{row},2026-01-10T10:{minute:02}:00.000Z\n" for minute, row in enumerate(rows)]
    return "entity_id,state,last_changed\n" + "".join(lines)


@pytest.mark.parametrize("prefix", ["home-", ""])
def test_a_history_goes_into_a_stream_for_each_sensor_once(board: Board, prefix: str) -> None:
    text = history("sensor.a,1.5", "switch.b,on", "sensor.a,unavailable", "switch.b,unknown", "sensor.a,2")
    output = board.send(text, *HISTORY, to=prefix)
    assert "5 events for 2 streams; 2 cells without a reading" in output
    assert "'on' is not a number, so it is stored as text" in output
    assert '{"events":5,"streams":2,"already_there":5' in board.send(text, *HISTORY, "--json", to=prefix)
    assert board.data(f"{prefix}sensor.a") == [{"state": 1.5}, {"state": None}, {"state": 2}]
    assert board.data(f"{prefix}switch.b") == [{"state": "on"}, {"state": None}]


def test_only_thermostats_fill_the_further_columns_of_a_history(board: Board) -> None:
    text = history("sensor.a,1", "climate.b,heat", "sensor.a,2")
    board.send(text.replace("changed", "changed,now,action").replace("01:00.000Z", "01:00.000Z,19"), *HISTORY)
    assert board.data("ssensor.a") == [{"state": 1}, {"state": 2}]
    assert board.data("sclimate.b") == [{"state": "heat", "now": "19"}]


@pytest.mark.parametrize("options", [(), TIME])
def test_a_stream_gets_the_ids_of_a_file_with_only_its_rows(board: Board, options: Any) -> None:
    board.send(days(1, 1), *options, "--yes", to="sb")
    text = "id,time,mm\n" + "a,2026-01-01T06:00Z,1\nb,2026-01-01T06:00Z,1\n" * 2
    assert "(2 of 4 already there)" in board.send(text, "--stream-column", "id", *options)


@pytest.mark.parametrize("cell", ["", "$all", "..", "x" * 513], ids=["empty", "system", "dots", "long"])
def test_a_cell_that_names_no_stream_stops_the_import_before_it_stores(board: Board, cell: str) -> None:
    output = board.send(history("a,1", f"{cell},2"), *HISTORY, to="", code=2)
    assert "line 3, column 'entity_id'" in output
    assert "nothing was appended" in output


def test_each_stream_has_its_own_repeated_hour(board: Board) -> None:
    rows = [
        f"{name},2026-10-25 {clock},1\n" for name in "ab" for clock in ("01:30", "02:30", "02:00", "03:00")
    ]
    board.send("id,time,mm\n" + "".join(rows), "--stream-column", "id", *TIME, "--time-zone", "Europe/Berlin")
    times = [event["clock_time"][11:16] for event in board.json("read", "sb")["events"]]
    assert times == ["23:30", "00:30", "01:00", "02:00"]
