"""Tests that a duration such as `1h30m` means the same in every kind of argument and setting."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import click
import pytest

from shoal.config import load
from shoal.model.series.calendar import parse_every
from shoal.store.api.series_request import SeriesRequest
from shoal_device.agent import parse_interval
from shoal_host.admin.time_corrections import read_shift
from shoal_host.arguments.amounts import Duration, DurationIn, Size
from shoal_host.arguments.times import read_time

AGE = Duration("age")
NOW = datetime(2026, 1, 10, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1y", 365 * 86_400), ("1.5h", 5400), ("90min", 5400), ("1h30m", 5400), ("1 hour 30 minutes", 5400)],
)
def test_a_duration_means_the_same_everywhere(text: str, seconds: int) -> None:
    assert AGE.convert(text, None, None) == seconds * 1000
    assert read_shift(f"-{text}") == -seconds * 10**6
    assert read_time(f"{text} ago", "since", NOW) == (int(NOW.timestamp()) - seconds) * 10**6


@pytest.mark.parametrize("text", ["6M", "6mo", "6 months", "1y6m", "1h30", "-1d", "90"])
def test_an_age_that_could_be_misread_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a valid age"):
        AGE.convert(text, None, None)


@pytest.mark.parametrize("text", ["90m", "1.5h", "1h30m", "1 hour 30 minutes", "5400s", "5400000ms", "1H30M"])
def test_options_settings_and_series_agree(text: str) -> None:
    config = load({"backup_every": text}, {"SHOAL_TIMEOUT_MS": text}, f'http.heartbeat_ms = "{text}"')
    assert (config.backup_every, config.timeout_ms, config.http.heartbeat_ms) == (5400, 5_400_000, 5_400_000)
    assert DurationIn("m", 0, 90).convert(text, None, None) == 90
    assert parse_interval(text) == 5400
    assert parse_every(text, UTC, f"-{text}") == (90, "m", UTC, -5400 * 10**6)


@pytest.mark.parametrize("text", ["2g", "2 GB", "2000M", "2000000000"])
def test_options_and_settings_agree_on_a_size(text: str) -> None:
    assert load({}, {"SHOAL_STORAGE_CACHE_BYTES": text}, None).storage.cache_bytes == 2 * 10**9
    assert Size().convert(text, None, None) == 2 * 10**9


@pytest.mark.parametrize(
    ("text", "reason"),
    [("0", "too short"), ("0.1ms", "too short"), ("1000000000000d", "too long"), ("off", "valid")],
)
def test_an_age_out_of_range_is_refused(text: str, reason: str) -> None:
    with pytest.raises(click.BadParameter, match=reason):
        AGE.convert(text, None, None)


def test_a_number_has_the_unit_of_its_option() -> None:
    seconds = DurationIn("s", 0.1, 600)
    assert [seconds.convert(each, None, None) for each in ("0.1", 1.0, "600", "10m")] == [0.1, 1, 600, 600]
    with pytest.raises(click.BadParameter, match="give at least 100 milliseconds, and at most 10 minutes"):
        seconds.convert("601", None, None)


@pytest.mark.parametrize(
    ("every", "sent"),
    [
        *[("1.5h", "90m"), ("120s", "2m"), ("24h", "1d"), ("7d", "7d"), ("2 weeks", "2w"), ("1.5w", "252h")],
        *[
            ("1w7d", "14d"),
            ("1y", "12mo"),
            ("1.5y", "18mo"),
            ("1 year 1 month", "13mo"),
            ("999999w", "999999w"),
        ],
        *[(timedelta(days=7), "1w"), (timedelta(hours=48), "2d")],
    ],
)
def test_a_series_is_requested_in_one_whole_unit(every: str | timedelta, sent: str) -> None:
    request = SeriesRequest("s", "f", None, None, every, None, increase=False, offset="-1.5 hours")
    assert (request.every_text(), request.offset_text()) == (sent, "-90m")
