"""Tests that a wind that swings around north is not drawn as south."""

from __future__ import annotations

import re
from itertools import pairwise
from random import Random

import pytest
from playwright.sync_api import Page, expect

from tests.page.test_large_chart import downloaded
from tests.support.farm import DAY, record
from tests.support.fixtures.page import check_view

DRAWN = """(plot) => [...plot.querySelectorAll(".line, .band, .dots")].flatMap((path) =>
    path.getAttribute("d").split("M").slice(1))"""


def drawn_degrees(page: Page) -> list[list[float]]:
    """The directions of the corners of each unbroken shape."""
    ticks = [float(each) for each in page.locator(".axis span").all_text_contents()]
    shapes = page.locator(".plot > svg").evaluate(DRAWN)
    heights = (re.findall(r"[,V]([\d.e-]+)", each) for each in shapes)
    return [[ticks[0] + (ticks[-1] - ticks[0]) * float(y) / 100 for y in each] for each in heights]


def assert_northern(page: Page) -> None:
    shapes = drawn_degrees(page)
    assert {round(each / 360) for shape in shapes for each in shape} == {0, 1}
    assert [each for shape in shapes for each in shape if 45 < each < 315] == []
    assert [pair for shape in shapes for pair in pairwise(shape) if abs(pair[0] - pair[1]) > 90] == []


@pytest.mark.parametrize("pauses", [[1], [1, 1, 9, 2, 20]], ids=["steady", "changes"])
def test_a_north_wind_stays_in_the_north(page, visit, store, pauses) -> None:
    random, readings, age = Random(1), [], DAY
    while (age := age - pauses[len(readings) % len(pauses)]) > 0:
        middle = (-20, 0, 20)[age // 200 % 3]
        readings.append((age, {"wind_direction": (middle + random.randint(-15, 15)) % 360}))
    record(store, "vane", "read", readings)
    visit("chart?stream=vane&field=wind_direction&range=Day")
    expect(page.locator(".line")).to_have_attribute("d", re.compile("L"))
    assert_northern(page)
    around_north = [row for row in downloaded(page) if float(row["max"]) - float(row["min"]) > 180]
    assert {(row["mean"], row["time_mean"]) for row in around_north} == {("", "")}
    check_view(page, f"chart-north-wind-{len(pauses)}")


def test_live_readings_on_both_sides_of_north_get_no_mean(page, visit, store) -> None:
    record(store, "vane", "read", [(age, {"wind_direction": 350}) for age in range(600, 0, -1)])
    visit("chart?stream=vane&field=wind_direction&range=Week")
    value = page.locator(".values strong")
    expect(value).to_contain_text("350")
    # So many outweigh the readings that the last point had before.
    for last in (340, 10):
        record(store, "vane", "read", [(0, {"wind_direction": each}) for each in (5, 355) * 30 + (last,)])
        expect(value).to_contain_text(str(last))
    assert_northern(page)
    page.locator(".plot > svg").press("End")
    expect(page.locator(".tip")).to_contain_text(re.compile(r"10.* \(last of \d+\)"))
