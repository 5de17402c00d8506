"""Tests the web page's charts of long ranges, and of readings that were rolled up."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qsl, urlsplit

import pytest
from playwright.sync_api import Page, expect

from shoal import ANY_VERSION, NewEvent
from tests.support.farm import DAY, record
from tests.support.fixtures.page import check_view, follow

HOUR = timedelta(hours=1)
START = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(days=40)
NOTE = "the readings are rolled up"


def roll_up(store, hours: int = 1) -> None:
    """Record a day of readings with an outage from 10:00 to 13:00, and roll up those before 18:00."""
    events = [
        NewEvent(
            "measured",
            {
                "celsius": round(20 + 5 * math.sin(minute / 150), 1),
                "door": "open" if minute % 400 < 90 else "closed",
            },
            occurred_at=START + timedelta(minutes=minute, seconds=5),
        )
        for minute in range(0, DAY, 2)
        if not 600 <= minute < 780
    ]
    store.streams.append("air", ANY_VERSION, events)
    store.retention.set("air", max_count=100_000, roll_up_ms=hours * 3_600_000)
    assert store.streams.scavenge("air", before=START + 18 * HOUR, require_snapshot=False).events == 450


def between(first_hour: float, last_hour: float, field: str = "celsius") -> str:
    since, until = (f"{START + hours * HOUR:%FT%TZ}" for hours in (first_hour, last_hour))
    return f"chart?stream=air&field={field}&from={since}&until={until}"


def drawn(page: Page) -> list[tuple[int, int]]:
    """Where each unbroken part of the line begins and ends, in percent of the chart's width."""
    parts = [
        re.findall(r"([\d.]+),", each) for each in page.locator(".line").get_attribute("d").split("M")[1:]
    ]
    return [(round(float(each[0])), round(float(each[-1]))) for each in parts]


def requests_of(page: Page) -> list[dict[str, str]]:
    """Return a list that collects the parameters of the requests for series."""
    found = []
    page.on(
        "request",
        lambda each: "/series?" in each.url and found.append(dict(parse_qsl(urlsplit(each.url).query))),
    )
    return found


def test_coarse_roll_ups_are_named_and_have_gaps_only_at_outages(page, visit, store) -> None:
    roll_up(store)
    visit(between(0.5, 20.5))
    expect(page.locator(".chart")).to_contain_text(f"23:30:00 +05:30, {NOTE} into intervals of 1 hour.")
    assert drawn(page) == [(0, 48), (62, 100)]
    check_view(page, "chart-roll-ups")
    visit(between(0.5, 20.5, "door"))
    expect(page.locator(".state:not(.inactive)")).not_to_have_count(0)
    expect(page.locator(".chart")).to_contain_text(NOTE)
    check_view(page, "chart-roll-ups-of-states")


def test_a_range_within_one_roll_up_shows_that_roll_up(page, visit, store) -> None:
    roll_up(store)
    visit(between(3.25, 3.5))
    expect(page.locator(".chart")).to_contain_text(NOTE)
    assert drawn(page) == [(0, 100)]


@pytest.mark.parametrize(
    ("zone", "hours", "asked"),
    [
        ("Europe/Berlin", 1, "Europe/Berlin"),
        ("Europe/Berlin", 24, None),
        ("Asia/Kathmandu", 1, "Etc/GMT-6"),
        ("Pacific/Marquesas", 1, "Etc/GMT+10"),
    ],
)
def test_long_ranges_split_no_roll_up_in_any_zone(browser, node, store, zone, hours, asked) -> None:
    roll_up(store, hours)
    if hours == 24:  # The roll-up must span a Monday's midnight, whichever day it is.
        record(store, "air", "measured", [(ago, {"celsius": 20}) for ago in range(30 * DAY, 20 * DAY, -30)])
        store.streams.scavenge("air", keep_versions=1, require_snapshot=False)
    with browser.new_context(timezone_id=zone) as context:
        page = context.new_page()
        requests = requests_of(page)
        page.goto(f"{node.url}/?store={store.name}#/chart?stream=air&field=celsius&range=10 years")
        expect(page.locator(".chart")).to_contain_text("Lowest 15")
        expect(page.locator(".chart")).not_to_contain_text(NOTE)
        assert (requests[-1]["every"], requests[-1].get("zone")) == ("1w", asked)


def test_a_range_that_begins_among_roll_ups_splits_none(page, visit, store) -> None:
    roll_up(store)
    requests = requests_of(page)
    visit(between(2.4, 2.4 + 30 * 24))
    expect(page.locator(".chart")).to_contain_text("Lowest 15")
    expect(page.locator(".chart")).not_to_contain_text(NOTE)
    # The chart loads again when the live events begin.
    assert {each["every"] for each in requests} == {"1h"}


def test_all_of_a_long_history_is_read_in_aligned_intervals(page, visit, store) -> None:
    record(
        store, "air", "measured", [(ago * DAY, {"celsius": ago % 365 / 10}) for ago in range(3_000, 0, -5)]
    )
    requests = requests_of(page)
    visit("chart?stream=air&field=celsius&range=10 years")
    expect(page.locator(".chart")).to_contain_text("highest 36")
    assert drawn(page) == [(18, 100)]
    check_view(page, "chart-ten-years")
    follow(page, "All")
    expect(page.locator(".line")).to_have_attribute("d", re.compile(r"^M0[.,]"))
    assert (requests[-1].get("from"), requests[-1]["every"]) == (None, "4d")


def test_a_zone_that_the_node_does_not_know_gives_way_to_utc(page, visit, store, expected_errors) -> None:
    expected_errors.append("Etc%2FUnknown")
    page.add_init_script(
        "Date.prototype.getTimezoneOffset = () => 0;"
        "Intl.DateTimeFormat.prototype.resolvedOptions = () => ({ timeZone: 'Etc/Unknown' });"
    )
    record(store, "air", "measured", [(DAY, {"celsius": 7})])
    requests = requests_of(page)
    visit("chart?stream=air&field=celsius&range=10 years")
    expect(page.locator(".chart")).to_contain_text("highest 7")
    assert [each.get("zone") for each in requests[:2]] == ["Etc/Unknown", None]
