"""The first view is quick with many sensors, because it asks only for the charts that are on the screen."""

from __future__ import annotations

import re
import time

import shoal.sync
from shoal_device.readings import MEASURED
from tests.support.farm import DAY, board_reading, every_five_minutes, record
from tests.support.waiting import at_least, eventually_sync

DRAWN = """() => {
    const charts = [...document.querySelectorAll(".chart")];
    const shown = charts.filter((each) => each.getBoundingClientRect().top < innerHeight);
    return shown.length > 0 && !shown.some((each) => each.textContent.includes("Loading"));
}"""


def test_50_sensors_cost_one_screen_of_series(own_node, page) -> None:
    with shoal.sync.connect(own_node.url, timeout_ms=60_000) as store:
        day = [(ago, {"celsius": 15 + ago % 997 / 100}) for ago in every_five_minutes(DAY)]
        for number in range(50):
            record(store, f"room-{number:02}", "measured", day)
        now_us = time.time_ns() // 1000
        readings = [
            (ago / 60, board_reading(now_us - ago * 1_000_000, 45 + ago % 5)) for ago in range(60, 0, -1)
        ]
        record(store, "board-barn", MEASURED, readings)
    asked = set()
    page.on("request", lambda request: asked.update(re.findall(r"series\?stream=(room-\d+)", request.url)))
    page.goto(own_node.url)
    eventually_sync(lambda: page.evaluate(DRAWN) and len(asked), at_least(8))
    page.wait_for_timeout(1_000)  # A page that asked for every chart would continue now.
    assert len(asked) <= 24
