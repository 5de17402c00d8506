"""Every place that takes a time reads the same forms, with the same meaning."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from urllib.parse import quote
from zoneinfo import ZoneInfo

import pytest

from shoal.errors import InvalidRequest
from shoal.http.protocol.params import parse
from shoal.http.routes.store.series import SeriesRead
from shoal.model.time.timestamps import parse_timestamp
from shoal_host.arguments.times import read_time
from shoal_host.event_files.times import checked_format, time_reader
from tests.support.fixtures.cli import Shell

BERLIN = ZoneInfo("Europe/Berlin")
WHEN = datetime(2026, 3, 1, 23, tzinfo=UTC)


def of_query(encoded: str) -> int:
    return parse_timestamp(parse(SeriesRead, f"field=n&from={encoded}").since, "from")


READERS: dict[str, Callable[[str], int]] = {
    "JSON and Python": lambda text: parse_timestamp(text, "at"),
    "option": lambda text: read_time(text, "at", WHEN, BERLIN),
    "table": lambda text: parse_timestamp(time_reader(None, None, "time")(text), "at"),
    "query": lambda text: of_query(quote(text)),
    "query with a bare plus": lambda text: of_query(quote(text, safe="+:")),
}
ZONES = [
    "+01:00",
    "+0100",
    "+01",
    " +0100",
    " +01:00",
    " CET",
    " GMT+1",
    " +0100 CET",
    "+01:00:00",
    " (UTC+01:00)",
]
FORMS = [
    *(f"2026-03-02T00:00:00{zone}" for zone in ZONES),
    *("2026-03-01t23:00:00z", "2026-03-01 23:00 UTC", "2026-03-01 18:00\u221205:00", "2026-03-01T19:30-0330"),
    *("2026-03-01T24:00:00+01:00", "2026-03-02 00:00:00,000+0100", "2026-03-01T23:00:00.000000999Z"),
    *("20260301T230000Z", "20260302T0000+0100"),
]


@pytest.mark.parametrize("text", FORMS)
def test_a_form_means_the_same_everywhere(text: str) -> None:
    assert {name: read(text) for name, read in READERS.items()} == dict.fromkeys(
        READERS, WHEN.timestamp() * 10**6
    )


@pytest.mark.parametrize(
    "clock",
    ["08:15", "08:15:00", "08:15.5+01:00", "08:15:00.123456 PM +01:00", "24:01Z", "08:15+25", "08:15-"],
)
def test_a_time_without_one_meaning_is_refused(clock: str) -> None:
    for name in ("JSON and Python", "query"):
        with pytest.raises(InvalidRequest, match="a time with its zone"):
            READERS[name](f"2026-03-01 {clock}")


def test_an_ambiguous_zone_is_named() -> None:
    with pytest.raises(InvalidRequest, match="'CST' is ambiguous"):
        parse_timestamp("2026-03-01 08:15 CST", "at")


@pytest.mark.parametrize("text", ["2026-03-01 24:00", "20260302T0000", "2026-03-02 00:00:00,0"])
def test_options_and_tables_read_the_same_local_times(text: str) -> None:
    assert time_reader(None, BERLIN, "time")(text) == WHEN
    assert read_time(text, "at", WHEN, BERLIN) == WHEN.timestamp() * 10**6


def test_a_format_decides_the_order_of_digits() -> None:
    assert time_reader(checked_format("%Y%d%mT%H%M%z"), None, "time")("20260103T2300+0000") == WHEN
    assert time_reader(checked_format("%Y-%d-%m %H:%M%z"), None, "time")("2026-01-03 23:00z") == WHEN


def test_json_lines_may_have_an_offset_without_a_colon() -> None:
    shoal = Shell()
    line = '{"event_type": "t", "data": 1, "occurred_at": "2026-03-02T00:00:00+0100"}'
    shoal("append", "s", "-", stdin=line)
    assert shoal.json("read", "s")["events"][0]["clock_time"] == "2026-03-01T23:00:00.000000Z"


@pytest.mark.parametrize("offset", ["+0100", "+01:00"])
def test_a_format_with_the_day_first_is_not_read_as_iso(offset: str) -> None:
    read = time_reader(checked_format("%Y-%d-%m %H:%M%z"), None, "time")
    assert read(f"2026-02-03 00:00{offset}") == WHEN
