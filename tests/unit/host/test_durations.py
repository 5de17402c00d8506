"""Tests that a duration such as `1h30m` means the same in every kind of command-line argument."""

from __future__ import annotations

from datetime import UTC, datetime

import click
import pytest

from shoal_host.admin.time_corrections import read_shift
from shoal_host.arguments.amounts import DURATIONS_MS, Amount
from shoal_host.arguments.times import read_time

AGE = Amount("age", DURATIONS_MS, "90d")
NOW = datetime(2026, 1, 10, tzinfo=UTC)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1y", 365 * 86_400), ("1.5h", 5400), ("90min", 5400), ("1h30m", 5400), ("1 hour 30 minutes", 5400)],
)
def test_a_duration_means_the_same_everywhere(text: str, seconds: int) -> None:
    assert AGE.convert(text, None, None) == seconds * 1000
    assert read_shift(f"-{text}") == -seconds * 10**6
    assert read_time(f"{text} ago", "since", NOW) == (int(NOW.timestamp()) - seconds) * 10**6


@pytest.mark.parametrize("text", ["6M", "6mo", "6 months", "1y6m", "500ms", "1h30", "-1d", "90"])
def test_an_age_that_could_be_misread_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a valid age"):
        AGE.convert(text, None, None)
