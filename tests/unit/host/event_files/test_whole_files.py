"""A file is checked whole before its first row is stored, and a pipe is not."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from shoal.errors import Forbidden
from shoal.store.streams.streams import LocalStreams
from shoal_host.commands.start import append_checks
from shoal_host.terminal.progress import ProgressBar
from tests.support.fixtures.table_imports import Tables

TYPED = ("--time-column", "time", "--number-column", "n", "--batch", "1")
GOOD = "time,n,id\n" + "".join(f"2026-01-10T10:{minute:02}Z,{minute},a\n" for minute in range(30))
BAD = GOOD + "2026-01-10T11:00Z,1..5,b,surplus\n"


@pytest.fixture
def shoal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tables:
    monkeypatch.setattr(append_checks, "ORDER_ROWS", 2)  # so that the comparison ends before the file does
    return Tables(tmp_path)


@pytest.mark.parametrize(
    "options",
    [TYPED, (*TYPED, "--yes"), ("--batch", "1", "--no-deduplicate"), (*TYPED, "--stream-column", "id")],
)
def test_a_bad_last_row_stores_nothing(shoal: Tables, options) -> None:
    error = json.loads(shoal.send(BAD, *options, "--json", code=2))["error"]
    assert (error["detail"][:7], error["appended"]) == ("line 32", 0)
    assert shoal.is_empty()


def test_a_bad_row_of_a_later_stream_stores_nothing(shoal: Tables) -> None:
    options = (*TYPED, "--stream-column", "id", "--time-zone", "Europe/Berlin")
    assert "came twice" in shoal.send(GOOD + "2026-10-25 02:30,1,b\n", *options, code=2)
    assert shoal.is_empty()


@pytest.mark.parametrize(
    ("name", "text", "options"),
    [
        ("a.csv", "kind,n\non,1\n,2\n", ("--type-column", "kind")),
        (
            "a.jsonl",
            '{"event_type":"t","data":1}\n' * 2 + '{"event_type":"t","data":1,"occurred_at":"x"}\n',
            (),
        ),
    ],
)
def test_a_type_or_time_that_no_node_takes_stores_nothing(shoal: Tables, name, text, options) -> None:
    (file := shoal.folder / name).write_text(text)
    assert "line 3" in shoal("append", "s", "-", "--file", str(file), "--batch", "1", *options, code=2).stderr
    assert shoal.is_empty()


def test_a_token_that_may_not_read_gets_the_same_checks(shoal: Tables, monkeypatch) -> None:
    async def forbidden(*_arguments: Any, **_span: Any) -> None:
        raise Forbidden("the token may not read")

    monkeypatch.setattr(LocalStreams, "read_page", forbidden)
    assert "line 32" in shoal.send(BAD, *TYPED, code=2)
    assert "--time-column time" in shoal.send(GOOD, code=1)
    assert shoal.is_empty()


def test_a_pipe_stores_the_rows_before_a_bad_one(shoal: Tables) -> None:
    assert "30 events were appended before this" in shoal.pipe(BAD, *TYPED, code=2)


def test_a_growing_file_keeps_passing_the_damage_of_a_power_cut(shoal: Tables) -> None:
    text = GOOD + "2026-01-10T1\0\0\0\ntime,n,id\n2026-01-10T12:00Z,1,a\n"
    shoal.send(text, *TYPED, "--growing")
    output = shoal.send(text + "2026-01-10T13:00Z,2.5,a\n2026-01-10T14:00Z,2,", *TYPED, "--growing")
    assert "31 of 32 already there" in output
    assert output.count("left out zero bytes") == 1


def test_what_a_logger_adds_after_the_check_is_left_for_the_next_import(shoal: Tables, monkeypatch) -> None:
    append = LocalStreams.append

    async def with_logger(*arguments: Any, **given: Any) -> Any:
        (shoal.folder / "a.csv").write_text(GOOD + "2026-01-10T11:00Z,2,half")
        return await append(*arguments, **given)

    monkeypatch.setattr(LocalStreams, "append", with_logger)
    shoal.send(GOOD, *TYPED)
    assert len(shoal.events()) == 30


def test_the_check_counts_its_rows_and_ctrl_c_in_it_stores_nothing(shoal: Tables, monkeypatch) -> None:
    def advance(work: ProgressBar, count: int) -> None:
        work.done += count
        if work.done == 30:
            raise KeyboardInterrupt

    monkeypatch.setattr(ProgressBar, "advance", advance)
    assert "nothing was appended" in shoal.send(GOOD, *TYPED, code=130)
    assert shoal.is_empty()
