"""Tests the values and axes of the web page's charts, and the message shown when a chart has no values."""

from __future__ import annotations

import re
import sys
from itertools import pairwise

import pytest
from playwright.sync_api import expect

from tests.support.farm import record


def test_a_chart_reports_a_missing_field_and_reads_booleans_and_strings(page, visit, store) -> None:
    record(store, "logger", "logged", [(0, {"open": True, "volts": "3.3"})])
    visit("chart?stream=logger&field=Temp., C")
    chart = page.locator(".chart")
    expect(chart).to_contain_text("a number in the field Temp., C. The last one has numbers in open, volts.")
    for value, shown in ((" 21.5", "21.5"), (False, "0"), ("1e1", "10")):
        record(store, "logger", "logged", [(0, {"Temp., C": value})])
        expect(chart.locator("strong")).to_have_text(shown)


def test_a_text_that_has_not_changed_is_still_a_state(page, visit, store) -> None:
    record(store, "boiler", "reported", [(ago, {"mode": "heating"}) for ago in (15, 10, 5)])
    visit("chart?stream=boiler&field=mode&range=Hour")
    expect(page.locator("text.inside")).to_have_text("heating")


def test_times_with_seconds_do_not_overlap_in_a_small_chart(page, visit, store) -> None:
    record(store, "plug", "measured", [(0, {"watts": 41, "volts": 230, "amperes": 0.2, "hertz": 50})])
    page.set_viewport_size({"width": 320, "height": 900})
    visit("stream?id=plug&range=1 min")
    chart = page.locator(".chart", has_text=re.compile("volt", re.IGNORECASE))
    expect(chart.locator("strong")).to_have_text("230 V")
    expect(chart.locator("text.time").first).to_be_visible()
    boxes = chart.evaluate(
        "chart => [...chart.querySelectorAll('text.time')].map(each => each.getBoundingClientRect().toJSON())"
    )
    assert all(earlier["right"] < later["left"] for earlier, later in pairwise(boxes))


def test_the_value_axis_has_distinct_labels_around_any_values(page, visit) -> None:
    most = sys.float_info.max
    constant = [(each, each) for each in (0, 21.5, -40, 1e-9, 5e-324, 1e21, most)]
    varying = [
        (0.02, 0.03),
        (0.3, 0.1 + 0.2),
        (1e-12, 3e-12),
        (1234567.891, 1234567.894),
        (0, 5e18),
        (-most, most),
    ]
    visit("streams")
    for low, high in constant + varying:
        ticks, labels = page.evaluate(
            """async ([low, high]) => {
                const { valueTicks, formatValue } = await import("./page/charts/scales.js");
                const { step, ticks } = valueTicks(low, high, 7);
                return [ticks, ticks.map((tick) => formatValue(tick, "", step))];
            }""",
            [low, high],
        )
        assert ticks[0] <= low <= high <= ticks[-1]
        assert 2 <= len(set(labels)) == len(labels) <= 10, labels
        assert all(len(label) < 16 and "NaN" not in label and "Inf" not in label for label in labels), labels


@pytest.mark.parametrize(
    ("zone", "since", "until", "labels", "hours"),
    [
        ("Europe/Berlin", "2024-03-30T23:00Z", "2024-03-31T02:00Z", "31 Mar,01:00,03:00,04:00", [1, 1, 1]),
        ("Europe/Berlin", "2024-10-26T23:00Z", "2024-10-27T02:00Z", "01:00,02:00,02:00,03:00", [1, 1, 1]),
        (
            "Europe/Berlin",
            "2024-10-25T22:00Z",
            "2024-10-28T23:00Z",
            "26 Oct,27 Oct,28 Oct,29 Oct",
            [24, 25, 24],
        ),
        (
            "America/Santiago",
            "2024-09-07T04:00Z",
            "2024-09-10T03:00Z",
            "7 Sept,8 Sept,9 Sept,10 Sept",
            [24, 23, 24],
        ),
        ("Asia/Kathmandu", "2024-01-01T00:00Z", "2024-01-01T03:00Z", "06:00,07:00,08:00", [1, 1]),
        ("America/New_York", "2023-11-15T00:00Z", "2024-02-15T00:00Z", "Dec,2024,Feb", [744, 744]),
    ],
)
def test_the_time_axis_follows_the_zone_and_daylight_saving(
    browser, node, zone, since, until, labels, hours
) -> None:
    with browser.new_context(timezone_id=zone, locale="en-GB") as context:
        page = context.new_page()
        page.goto(f"{node.url}/page/icon.svg")
        ticks = page.evaluate(
            "async (range) => (await import('./charts/scales.js')).timeTicks(...range.map(Date.parse), 4)",
            [since, until],
        )
    assert ",".join(str(label) for _, label in ticks) == labels
    assert [(later - earlier) / 3.6e6 for (earlier, _), (later, _) in pairwise(ticks)] == hours
