"""One cell decides the decimal sign of a whole file, and one decides its order of day and month."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.fixtures.table_imports import Tables

NUMBERS = ("--number-column", "n")
TIMES = ("--time-column", "time", "--time-zone", "UTC")


@pytest.fixture
def shoal(tmp_path: Path) -> Tables:
    return Tables(tmp_path)


def numbers(*cells: str, separator: str = ";") -> str:
    return f"a{separator}n\n" + "".join(f'x{separator}"{cell}"\n' for cell in cells)


def times(*cells: str) -> str:
    return "time,n\n" + "".join(f"{cell},7\n" for cell in cells)


@pytest.mark.parametrize("separator", [";", ",", "\t"])
@pytest.mark.parametrize(
    ("cells", "read"),
    [
        (["11,5", "-2,25", "12"], [11.5, -2.25, 12]),
        (["1,500", "n/a", "1,5"], [1.5, None, 1.5]),
        (["1,500", "1.5"], [1500, 1.5]),
        (["1.500", "1,5"], [1500, 1.5]),
        (["1.500", "0.500"], [1.5, 0.5]),
        (["1,500", "1234,567"], [1.5, 1234.567]),
        (["1,500", "1,234,567"], [1500, 1234567]),
        (["1.500", "1.234,5"], [1500, 1234.5]),
        (["1 500", "+5", "\u2212,5"], [1500, 5, -0.5]),
        (["1.234E+02"], [123.4]),
        (["1,234E+02"], [123.4]),
    ],
)
def test_any_cell_decides_the_decimal_sign(shoal: Tables, cells, read, separator: str) -> None:
    shoal.send(numbers(*cells, separator=separator), *NUMBERS)
    assert [row["n"] for row in shoal.data()] == read


def test_one_column_of_numbers_decides_for_another_but_text_does_not(shoal: Tables) -> None:
    assert "'1.500' is ambiguous" in shoal.send("firmware;n\n2.1;1.500\n", *NUMBERS, code=2)
    output = shoal.send("m;n\n2;1.500\n2,5;3\n", "--number-column", "*")
    assert "because of '2,5' in line 3, '1.500' is read as 1500" in output
    assert shoal.data() == [{"m": 2, "n": 1500}, {"m": 2.5, "n": 3}]


@pytest.mark.parametrize("gap", "/.-")
@pytest.mark.parametrize(
    ("last", "days"), [("14 03 2026", ["04-03", "03-14"]), ("3 14 2026", ["03-04", "03-14"])]
)
def test_the_last_row_decides_the_order_of_day_and_month(shoal: Tables, gap: str, last: str, days) -> None:
    cells = [f"{date.replace(' ', gap)} 08:15" for date in ("03 04 2026", last)]
    shoal.send(times(*cells), *TIMES, "--batch", "1")
    shoal.send("".join(f'{{"time": "{cell}"}}\n' for cell in cells), *TIMES, name="a.jsonl", to="json")
    assert shoal.times() == shoal.times("json") == [f"2026-{day}T08:15" for day in days]


def test_a_date_and_a_time_of_day_in_two_columns_need_no_format(shoal: Tables) -> None:
    shoal.send("Date,Time,n\n3/4/2026,8:15 PM,1\n3/14/2026,9:15 AM,2\n", *TIMES)
    assert shoal.times() == ["2026-03-04T20:15", "2026-03-14T09:15"]


def test_a_date_with_slashes_does_not_lose_the_time_of_day_beside_it(shoal: Tables) -> None:
    assert "'at' seems to hold the time of day" in shoal.send("time,at\n14/03/2026,8:15\n", *TIMES, code=2)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        (numbers("1", "1,500", "2,250"), NUMBERS, "line 3, column 'n': '1,500' is ambiguous"),
        (numbers("1,5", "2", "2.5"), NUMBERS, "'2.5' needs a decimal point, but '1,5' in line 2 is read"),
        (times("2026-01-01", "03/04/2026"), TIMES, "nothing shows whether the day or the month comes first"),
        (times("13/04/2026", "04/14/2026"), TIMES, "has the month first, but '13/04/2026' in line 2 is read"),
        (times("14/03/26"), TIMES, "for the day first, or --time-format %y/%m/%d for the year first"),
        (times("14/03/2026", "31/02/2026"), TIMES, "'31/02/2026' is not a time"),
    ],
)
def test_an_undecided_or_contradictory_file_stores_nothing(shoal: Tables, text, options, message) -> None:
    assert message in shoal.send(text, *options, "--batch", "1", "--yes", code=2)
    assert shoal.is_empty()


def test_dots_mean_the_day_first_if_no_cell_decides(shoal: Tables) -> None:
    shoal.send(times("01.02.2026 08:00", "01.03.2026 09:30", "01.04.2026 07:10"), *TIMES)
    assert [time[5:10] for time in shoal.times()] == ["02-01", "03-01", "04-01"]


def test_whole_days_that_would_lie_a_month_apart_bring_a_question(shoal: Tables) -> None:
    text = times(*(f"03.0{day}.2026 {hour}:00" for day in (1, 2) for hour in (6, 12, 18)))
    assert "--time-format '%m.%d.%Y %H:%M' for the month first" in shoal.send(text, *TIMES, code=1)
    shoal.send(text, *TIMES, "--time-format", "%m.%d.%Y %H:%M")
    assert {time[:7] for time in shoal.times()} == {"2026-03"}


def test_a_cell_that_a_power_cut_has_shortened_decides_nothing(shoal: Tables) -> None:
    shoal.send("n;a\n1.500;x\n\0\0.500;y\n2,5;z\n", *NUMBERS)
    assert [row["n"] for row in shoal.data()] == [1500, 2.5]


@pytest.mark.parametrize(
    ("first", "grown", "options"),
    [
        (times("03.11.2026", "03.12.2026"), times("03.11.2026", "03.12.2026", "03.13.2026"), TIMES),
        (times("03.11.2026"), times("03.13.2026", "03.12.2026", "03.11.2026"), TIMES),
        (numbers("1.500", separator=","), numbers("1.500", "2,5", separator=","), NUMBERS),
    ],
)
def test_a_new_row_does_not_store_the_old_ones_again_with_another_meaning(
    shoal: Tables, first: str, grown: str, options
) -> None:
    shoal.send(first, *options)
    stored = shoal.events()
    assert "with another meaning" in shoal.send(grown, *options, code=1)
    assert shoal.events() == stored
    shoal.send(grown, *options, "--yes")
    assert "(already there)" in shoal.send(grown, *options)


def test_a_file_with_the_month_first_may_grow(shoal: Tables) -> None:
    shoal.send(times("03.12.2026", "03.13.2026"), *TIMES)
    assert "2 of 3 already there" in shoal.send(times("03.12.2026", "03.13.2026", "04.01.2026"), *TIMES)


def test_in_a_pipe_only_an_earlier_cell_decides(shoal: Tables) -> None:
    assert "is ambiguous" in shoal.pipe(times("03/04/2026", "14/04/2026"), *TIMES, code=2)
    assert "is ambiguous" in shoal.pipe(numbers("1,500", "1,5"), *NUMBERS, code=2)
    shoal.pipe("time;n\n14/03/2026;1,5\n03/04/2026;1,500\n", *TIMES, *NUMBERS)
    assert (shoal.times(), shoal.data()) == (["2026-03-14T00:00", "2026-04-03T00:00"], [{"n": 1.5}] * 2)
