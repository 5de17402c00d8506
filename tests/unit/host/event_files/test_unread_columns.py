"""An import into a new stream asks about dates and numbers that would stay text, and shows options that work."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.support.fixtures.table_imports import Tables

TIME = ("--time-column", "time")


@pytest.fixture
def shoal(tmp_path: Path) -> Tables:
    return Tables(tmp_path)


def shown_options(message: str) -> list[list[str]]:
    """Return each sequence of options for tables in a message."""
    found = re.findall(r"(?:--(?:time-\w+|number-column|decimal) (?:'[^']*'|\S+) )+", message)
    return [*map(shlex.split, found)]


@pytest.mark.parametrize(
    ("text", "meanings"),
    [
        ("time,n\n2026-03-04T08:15:00Z,1\n", ["03-04T08:15"]),
        ("n,seen\n1,2026-03-04 08:15\n", ["03-04T08:15"]),
        ("Time (UTC+1)\tn\n2026-03-04 08:15\t1\n", ["03-04T07:15"]),
        ("Report\n\nDatum;Uhrzeit;n\n04.03.2026;08:15;1\n", ["03-04T08:15"]),
        ("born,logged_at\n1990-01-01,4 Mar 2026 8:15 PM\n", ["03-04T20:15"]),
        ("dateTime,n\n1772612100000,1\n", ["03-04T08:15"]),
        ("day,n\n20260304,1\n", ["03-04T00:00"]),
        (",n\n2026-03-04 08:15:00+00:00,1\n", ["03-04T08:15"]),
        ("x,n\n" + "03/04/2026,1\n" * 101 + "03/14/2026,1\n", ["03-04T00:00"]),
        ("x,n\n03/04/2026 08:15,1\n", ["04-03T08:15", "03-04T08:15"]),
        ("x,n\n3/4/26 8:15 PM,1\n3/14/26 8:15 PM,1\n", ["03-04T20:15"]),
    ],
    ids=lambda each: each[:30] if isinstance(each, str) else "",
)
def test_the_shown_options_keep_the_dates(shoal: Tables, text: str, meanings: list[str]) -> None:
    ways = shown_options(shoal.send(text, code=1))
    assert shoal.is_empty()
    for number, options in enumerate(ways):
        shoal.send(text, *options, to=f"s{number}")
    assert [shoal.times(f"s{number}")[0] for number in range(len(ways))] == [
        f"2026-{each}" for each in meanings
    ]


def test_dates_with_a_doubtful_zone_are_dates_too(shoal: Tables) -> None:
    assert shown_options(shoal.send("time,n\n2026-03-04 08:15 CST,1\n", code=1)) == [[*TIME]]


@pytest.mark.parametrize(
    ("text", "meanings"),
    [
        ("id;t °C\n007;11,5\n", [{"id": "007", "t °C": 11.5}]),
        ("a;n\n" + "x;12\n" * 200 + "x;n/a\nx;11,5\n", [{"a": "x", "n": 11.5}]),
        ('a,n\nx,"1,234.5"\n', [{"a": "x", "n": 1234.5}]),
        ("a;n\nx;\u22125\n", [{"a": "x", "n": -5}]),
        ("wh;n;v\n1.500;2,5;1.2\n", [{"wh": 1500, "n": 2.5, "v": "1.2"}]),
        ("a;n\nx;+00,5\nx;-05,5\n", [{"a": "x", "n": -5.5}]),
        ("a;n\nx;1,500\n", [{"a": "x", "n": 1.5}, {"a": "x", "n": 1500}]),
    ],
    ids=lambda each: each[:30] if isinstance(each, str) else "",
)
def test_the_shown_options_read_the_numbers(shoal: Tables, text: str, meanings) -> None:
    ways = shown_options(shoal.send(text, code=1))
    assert shoal.is_empty()
    for number, options in enumerate(ways):
        shoal.send(text, *options, to=f"s{number}")
    assert [shoal.data(f"s{number}")[-1] for number in range(len(ways))] == meanings


def test_one_message_has_the_options_for_dates_and_numbers(shoal: Tables) -> None:
    text = "time;n\n14/03/2026 08:00;11,5\n"
    for_dates, for_numbers = shown_options(shoal.send(text, code=1))
    shoal.send(text, *for_dates, *for_numbers)
    assert (shoal.times(), shoal.data()) == (["2026-03-14T08:00"], [{"n": 11.5}])


@pytest.mark.parametrize(
    ("name", "cells"),
    [
        ("celsius", ["21.5", "-3", "1.500"]),
        ("postcode", ["01067", "114 55", "1012 AB"]),
        ("customer", ["20260110", "1772352900", "20010203"]),
        ("lifetime_wh", ["1772352900"]),
        ("version", ["1.2.26", "10.11.12"]),
        ("plot", ["41_10_1", "12-10-11", "11-10-12"]),
        ("address", ["192.168.178.100"]),
        ("phone", ["+49 30 1234"]),
        ("note", ["shut", "1,5", "2026-01-10", "open"]),
        ("duration", ["08:15", "01:30"]),
    ],
)
def test_a_column_that_only_resembles_them_brings_no_question(shoal: Tables, name: str, cells) -> None:
    assert "warning" not in shoal.send(f"a;{name}\n" + "".join(f"x;{cell}\n" for cell in cells))
    assert [row[name] for row in shoal.data()] == cells


def test_birthdays_need_a_yes_once_or_another_column_of_times(shoal: Tables) -> None:
    text = "name,born\nAda,1990-05-17\n"
    assert "pass --yes" in shoal.send(text, code=1)
    assert "warning: the column 'born' has dates" in shoal.send(text, "--yes")
    assert "warning" not in shoal.send(text + "Bob,1985-01-02\n")
    assert "warning" not in shoal.send("time,born\n2026-03-04T08:15Z,1990-05-17\n", *TIME, to="other")


def test_a_table_of_streams_is_new_only_while_all_of_them_are(shoal: Tables) -> None:
    text, options = "id;state\nb;on\nb;off\nb;1,5\n", ("--stream-column", "id")
    assert "--number-column state" in shoal.send(text, *options, code=1)
    shoal.send(text, *options, "--yes")
    assert "3 of 4 already there" in shoal.send(text + "a;2,5\n", *options)


def test_a_pipe_brings_no_question(shoal: Tables) -> None:
    shoal.pipe("time;n\n2026-03-04;1,5\n")
    assert shoal.data() == [{"time": "2026-03-04", "n": "1,5"}]


@pytest.mark.parametrize(
    ("text", "options", "data"),
    [
        (",n\n2026-03-04T08:15Z,1\n", ("--time-column", ""), {"n": "1"}),
        ('Rain\n\n"",n\n,mm\n2026-03-04T08:15Z,1\n', ("--time-column", ""), {"n": "1"}),
        (",time,n\n0,2026-03-04T08:15Z,1\n", (*TIME, "--number-column", "*"), {"index": "0", "n": 1}),
        (",time,index\n0,2026-03-04T08:15Z,1\n", (*TIME, "--number-column", ""), {"index_": 0, "index": "1"}),
        (",time,n\n,2026-03-04T08:15Z,1\n", TIME, {"n": "1"}),
    ],
)
def test_a_first_column_needs_no_name(shoal: Tables, text: str, options, data) -> None:
    shoal.send(text, *options)
    assert (shoal.times(), shoal.data()) == (["2026-03-04T08:15"], [data])


def test_a_title_in_the_second_cell_is_not_taken_for_the_names(shoal: Tables) -> None:
    shoal.send(",Barn\na,b\n1,2\n3,4\n")
    assert shoal.data() == [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}]


def test_a_title_above_a_first_column_without_a_name_is_left_out(shoal: Tables) -> None:
    shoal.send("Barn\n\n,b\n0,2\n1,4\n")
    assert shoal.data() == [{"index": "0", "b": "2"}, {"index": "1", "b": "4"}]


def test_a_single_column_of_notes_may_have_semicolons(shoal: Tables) -> None:
    shoal.send("note\nshut;dry\nopen;wet\n")
    assert shoal.data() == [{"note": "shut;dry"}, {"note": "open;wet"}]
