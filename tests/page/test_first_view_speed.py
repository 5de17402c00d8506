"""Tests how fast the web page first draws the charts of many sensors, compared with the previous release."""

from __future__ import annotations

import re
import time

import pytest

import shoal.sync
from shoal_device.readings import MEASURED
from tests.support.farm import DAY, board_reading, every_five_minutes, record
from tests.support.processes.shoald import running
from tests.support.released.build import NoHistory, build

ROUNDS = 4
DRAWN = """() => {
    const charts = [...document.querySelectorAll(".chart")];
    const shown = charts.filter((each) => each.getBoundingClientRect().top < innerHeight);
    return shown.length > 0 && !shown.some((each) => each.textContent.includes("Loading")) && performance.now();
}"""


def record_board(store) -> None:
    now_us = time.time_ns() // 1000
    readings = [(ago / 60, board_reading(now_us - ago * 1_000_000, 45 + ago % 5)) for ago in range(60, 0, -1)]
    record(store, "board-barn", MEASURED, readings)


def drawn_ms(browser, url: str, requests: list[str]) -> float:
    """Return how long a new browser takes to draw all visible charts. Requested URLs are added to `requests`."""
    with browser.new_context() as context:
        page = context.new_page()
        page.on("request", lambda request: requests.append(request.url))
        page.goto(url, wait_until="commit")
        return page.wait_for_function(DRAWN, polling=20, timeout=120_000).json_value()


@pytest.mark.timeout(900)
def test_50_sensors_with_a_month_each_cost_one_screen_of_series(browser, tmp_path, monkeypatch) -> None:
    try:
        release = build("b6116b1")
    except NoHistory as error:
        pytest.skip(str(error))
    with (
        running(tmp_path / "new", "barn") as (new,),
        shoal.sync.connect(new.url, timeout_ms=120_000) as store,
    ):
        for number in range(50):
            month = [(ago, {"celsius": 15 + ago % 997 / 100}) for ago in every_five_minutes(30 * DAY)]
            record(store, f"room-{number:02}", "measured", month)
        monkeypatch.setenv("PYTHONPATH", str(release))
        with running(tmp_path / "old", "barn") as (old,), shoal.sync.connect(old.url) as old_store:
            record_board(store)
            record_board(old_store)
            requests = []
            rounds = [
                (drawn_ms(browser, old.url, []), drawn_ms(browser, new.url, requests)) for _ in range(ROUNDS)
            ]
    # Compare the fastest round of each release, because other load on the machine can only slow a round down.
    old_ms, new_ms = map(min, zip(*rounds, strict=True))
    print(f"first view: {new_ms:.0f} ms with 50 sensors, {old_ms:.0f} ms before")  # noqa: T201 - the measurement
    # Timings are too noisy to assert, so check how many streams were requested instead.
    assert 8 <= len(set(re.findall(r"series\?stream=(room-\d+)", " ".join(requests)))) <= 24
