"""Tests the spellings of durations and sizes, and that the parsers accept what the formatters write."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from contextlib import suppress
from random import Random

import pytest

from shoal.base.amounts import UNITS_US, format_duration, format_size, parse_duration, parse_size

DAY_S = 86_400


@pytest.mark.parametrize(
    ("seconds", "spellings"),
    [
        (
            5400,
            [
                "90m",
                "90min",
                "90 mins",
                "1.5h",
                "1h30m",
                "30m1h",
                "1H30M",
                " 1 hour 30 minutes ",
                "5_400 sec",
            ],
        ),
        (60, ["1m0s", "60000ms", "6e1s"]),
        (0.5, ["500ms", ".5s", "500000us", "500 milliseconds"]),
        (14 * DAY_S, ["2w", "2 weeks", "14D", "336hrs"]),
        (365 * DAY_S + 360, ["1y6min", "1 year 6 minutes", "1y0h6m"]),
        (0, ["0", "0s", "0.0d"]),
    ],
)
def test_all_spellings_of_a_duration_have_one_value(seconds: float, spellings: list[str]) -> None:
    assert {parse_duration(text) for text in spellings} == {seconds * 10**6}


@pytest.mark.parametrize(
    ("size", "spellings"),
    [
        (2 * 10**9, ["2g", "2G", "2GB", "2 GB", "2gb", "2000M", "2000000000", "2e9", "0.002T"]),
        (500_000, ["500K", "500k", "500 kB", "0.5m", "500000B", "500000 bytes"]),
        (2 * 2**30, ["2GiB", "2Gi", "2 gib", "2048MiB"]),
        (32_300, ["32.3 kB"]),
        (1126, ["1.1KiB"]),
    ],
)
def test_all_spellings_of_a_size_have_one_value(size: int, spellings: list[str]) -> None:
    assert {parse_size(text) for text in spellings} == {size}


def test_fractions_and_large_numbers_are_exact_whatever_the_programs_decimal_precision() -> None:
    with decimal.localcontext(prec=2):
        assert parse_size("4.35T") == 4_350_000_000_000
        assert parse_size("9007199254740993") == 2**53 + 1
        assert parse_duration("1.000001s") == 1_000_001
        assert parse_duration("200y10400w") == (200 * 365 + 72_800) * DAY_S * 10**6


NO_AMOUNTS = ["", " ", "nan", "inf", "1e999", "-1", "1,5", "1,000", "1 000", "1.2.3", ".", "1__0", "0x10"]
NO_AMOUNTS += ["\u0663", "\uff11", "\u00b2", "1\n2", "1\0", "9" * 5000, "1" * 99 + "!"]


@pytest.mark.parametrize("number", NO_AMOUNTS, ids=lambda text: ascii(text[:12]))
def test_what_is_no_plain_number_is_refused_with_and_without_a_unit(number: str) -> None:
    for text in (number, f"{number}s"):
        with pytest.raises(ValueError, match="such as 90d"):
            parse_duration(text, bare="s")
    for text in (number, f"{number}k"):
        with pytest.raises(ValueError, match="such as 500M"):
            parse_size(text)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        *((text, "minutes or months") for text in ("6M", "6M2d", "1y6m", "2Y 5M", "2y5m7d3h")),
        *((text, "months differ in length") for text in ("6mo", "6 months", "1y6mo")),
        *((text, "with the units") for text in ("90", "1h30", "1d2x", "+2h", "1d-2h", "1:30", "500mB", "00")),
    ],
)
def test_a_duration_that_could_be_misread_is_refused(text: str, advice: str) -> None:
    with pytest.raises(ValueError, match=advice):
        parse_duration(text)


@pytest.mark.parametrize("text", ["2iB", "2GG", "2G500M", "2 Gbit", "2h", "2\u212a"])
def test_an_unknown_unit_of_size_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="such as 500M"):
        parse_size(text)


def test_a_bare_number_has_the_callers_unit_and_a_sign_applies_to_all_parts() -> None:
    assert parse_duration("1.5", bare="m") == parse_duration("90s", bare="m") == 90 * 10**6
    assert parse_duration("-1h30m", signed=True) == -parse_duration("+90m", signed=True) == -5400 * 10**6
    with pytest.raises(ValueError, match="with the units"):
        parse_duration("--1h", signed=True)


@pytest.mark.parametrize(
    ("seconds", "exact", "rounded"),
    [
        (0, "0 seconds", "1 second"),
        (1.5, "1 second 500 milliseconds", "2 seconds"),
        (899.6, "14 minutes 59 seconds 600 milliseconds", "15 minutes"),
        (5400, "90 minutes", "90 minutes"),
        (-DAY_S - 60, "-1 day 1 minute", "-1 day"),
        (3650 * DAY_S, "3650 days", "3650 days"),
    ],
)
def test_a_duration_is_written_in_words(seconds: float, exact: str, rounded: str) -> None:
    assert (format_duration(seconds, "s"), format_duration(seconds, "s", rounded=True)) == (exact, rounded)


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0 B"), (999, "999 B"), (1000, "1.0 kB"), (9_990, "10 kB"), (999_999, "1.0 MB"), (3e15, "3000 TB")],
)
def test_a_size_is_rounded_before_its_unit_is_chosen(count: float, text: str) -> None:
    assert format_size(count) == text


def test_what_is_printed_can_be_typed_back() -> None:
    random = Random(1)
    for _ in range(2000):
        number = random.randrange(10 ** random.randint(1, 16))
        length_us = random.choice((1, -1)) * min(number * random.choice([*UNITS_US.values()]), 2**63)
        assert parse_duration(format_duration(length_us, "us"), signed=True) == length_us
        assert abs(parse_size(format_size(number)) - number) <= number / 19


@pytest.mark.parametrize("parse", [parse_duration, parse_size])
def test_any_text_gives_a_whole_number_or_a_value_error(parse: Callable[[str], int]) -> None:
    random = Random(2)
    pieces = [*"0159" * 4, *UNITS_US, *"._+-, eEkMGiB\n\u0663", "e99", "min"]
    results = []
    for _ in range(5000):
        with suppress(ValueError):
            results.append(parse("".join(random.choices(pieces, k=random.randint(0, 6)))))
    assert len(results) > 100
    assert all(type(each) is int and each >= 0 for each in results)
