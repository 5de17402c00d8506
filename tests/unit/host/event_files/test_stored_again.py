"""`shoal append --file` says first if it would store rows again that the stream seems to have."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from shoal_host.commands.start import append_checks
from tests.support.fixtures.cli import Shell

TIMED = ("--time-column", "time", "--time-zone", "+00:00")
NUMBERS = ("--number-column", "c")
Warns = Callable[..., bool]


def wandering(row: int) -> str:
    return f"{random.Random(row).uniform(15, 25):.2f}"


@pytest.fixture
def warns(tmp_path: Path) -> Warns:
    """Returns a function that imports some rows of a logger, and says whether that brought the warning."""
    shoal = Shell()

    def send(
        rows: Iterable[int], *options: str, kind: str = "t", value: Callable[[int], object] = wandering
    ) -> bool:
        start = datetime(2026, 1, 10, tzinfo=UTC)
        lines = [f"{start + timedelta(minutes=5 * row):%Y-%m-%d %H:%M},{value(row)},a\n" for row in rows]
        (tmp_path / "log.csv").write_text("".join(["time,c,sensor\n", *lines]))
        result = shoal("append", "s", kind, "--file", str(tmp_path / "log.csv"), "--json", "--yes", *options)
        assert "warnings" not in result.stdout
        return "would store rows again" in result.stderr

    return send


@pytest.mark.sampled
@pytest.mark.parametrize("rows", [3, 40])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (TIMED, (*TIMED, *NUMBERS)),
        (TIMED, (*TIMED, "--tag", "x")),
        (TIMED, ("--time-column", "time", "--time-zone", "Europe/Berlin")),
        ((), TIMED),
        ((*TIMED, *NUMBERS), ()),
        ((), NUMBERS),
        ((*TIMED, "--no-deduplicate"), TIMED),
        ((*TIMED, "--stream-column", "sensor"), (*TIMED, *NUMBERS, "--stream-column", "sensor")),
    ],
)
def test_other_options_bring_a_warning_until_their_rows_are_stored(warns: Warns, rows, before, after) -> None:
    assert not warns(range(rows), *before)
    assert warns(range(rows), *after)
    assert not warns(range(rows), *after)


def test_another_type_brings_a_warning_unless_a_second_copy_is_asked_for(warns: Warns) -> None:
    warns(range(1), *TIMED)
    assert warns(range(1), *TIMED, kind="other")
    assert not warns(range(1), *TIMED, "--no-deduplicate", kind="third")


@pytest.mark.parametrize("options", [(), TIMED])
def test_files_may_overlap_only_with_a_time_column(warns: Warns, options) -> None:
    warns(range(30), *options)
    assert warns(range(29, 60), *options) == (not options)


@pytest.mark.sampled
@pytest.mark.parametrize("options", [(), TIMED])
@pytest.mark.parametrize("value", [wandering, lambda _: 0, lambda row: row % 2, lambda row: row % 12])
def test_repeated_grown_older_and_later_files_bring_no_warning(warns: Warns, options, value) -> None:
    for rows in (range(60), range(60), range(90), range(-60, 0), range(90, 150)):
        assert not warns(rows, *options, value=value)


@pytest.mark.slow
def test_rows_in_the_middle_of_a_long_stream_are_found_by_their_time(warns: Warns) -> None:
    warns(range(2000), *TIMED)
    assert not warns(range(2000), *TIMED)
    assert warns(range(1000, 1010), *TIMED, *NUMBERS)


@pytest.fixture
def small_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a stream of a few hundred events as hard to search as an old one."""
    monkeypatch.setattr(append_checks, "SAMPLE_EVENTS", 30)
    monkeypatch.setattr(append_checks, "SPREAD_PAGES", 4)
    monkeypatch.setattr(append_checks, "LOOKUP_ROWS", 10)


@pytest.mark.sampled
@pytest.mark.usefixtures("small_samples")
@pytest.mark.parametrize(("before", "after"), [((), NUMBERS), ((), TIMED), (TIMED, ())])
def test_an_import_between_other_events_is_found(warns: Warns, before, after) -> None:
    for rows in (range(1000, 1100), range(100), range(2000, 2100)):
        warns(rows, *before)
    assert not warns(range(100), *before)
    assert warns(range(100), *after)


@pytest.mark.usefixtures("small_samples")
def test_a_longer_export_finds_the_few_rows_that_are_stored(warns: Warns, monkeypatch) -> None:
    monkeypatch.setattr(append_checks, "SPREAD_PAGES", 1)
    for rows in (range(1000, 1100), range(45, 55), range(2000, 2100)):
        warns(rows, *TIMED)
    assert not warns(range(45, 55), *TIMED)
    assert warns(range(100), *TIMED, *NUMBERS)


def test_a_file_on_standard_input_is_compared_too() -> None:
    shoal, options = Shell(), ("-", "--format", "csv", "--deduplicate")
    shoal("append", "s", "t", *options, stdin="c\n1\n2\n")
    refusal = shoal("append", "s", "other", *options, stdin="c\n1\n2\n", code=1).stderr
    assert "would store rows again" in refusal
    assert "nothing was appended: to continue anyway, pass --yes" in refusal
    assert len(shoal.json("read", "s")["events"]) == 2


def test_equal_rows_of_one_file_are_all_stored_and_then_recognised(warns: Warns) -> None:
    for _ in range(2):
        assert not warns([0, 0, 0, 1, 1], *TIMED)
