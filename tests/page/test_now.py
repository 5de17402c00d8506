"""The live charts."""

from __future__ import annotations

import math
import re
import subprocess
import sys
import time

from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from shoal_device.minutes import SUMMARISED, summarised
from shoal_device.readings import MEASURED, Reading, Space, measured
from tests.support.fixtures.page import card, check_view, fill, follow, press
from tests.support.processes.shoald import clean_environ


def reading(epoch_us: int, celsius: float) -> dict:
    """Return a reading in which 2,000 bytes were received since the previous reading."""

    def state(received: int) -> Reading:
        disks, temperatures = {"/data": Space(1000, 420, 580)}, {"cpu": celsius}
        return Reading(
            celsius - 30, 0.4, 0, 0, 1000, 700, disks, 0, received * 9, received, 0, temperatures, 90
        )

    return measured(state(2000), state(0), epoch_us)


def test_charts_appear_and_move_when_the_real_agent_starts(page, node) -> None:
    page.goto(node.url)
    expect(card(page, "No readings of the board yet")).to_contain_text("shoal_device.agent")
    command = (sys.executable, "-m", "shoal_device.agent", "--node", "barn")
    with subprocess.Popen(command, env=clean_environ() | {"SHOAL_URL": node.url}) as agent:
        try:
            expect(card(page, "Memory used").locator("strong")).to_have_text(re.compile(r"[0-9] %"))
            expect(card(page, "Network").locator(".line").first).to_have_attribute("d", re.compile("L.*L.*L"))
        finally:
            agent.terminate()


def test_a_month_comes_from_summaries_and_keeps_a_peak(page, visit, store) -> None:
    now_us = time.time_ns() // 1000
    for_minute = {now_us - ago * 2_000_000: round(45 + 4 * math.sin(ago / 3), 1) for ago in range(29, -1, -1)}
    store.streams.append(
        "board-barn",
        ANY_VERSION,
        [NewEvent(MEASURED, reading(*each), occurred_at=each[0]) for each in for_minute.items()],
    )
    summaries = []
    for hours in (*range(700, 400, -1), *range(300, 0, -1)):
        at_us, usual = now_us - hours * 3_600_000_000, round(45 + 6 * math.sin(hours / 15), 1)
        minute = [reading(at_us, 88 if hours == 500 else usual + 2), reading(at_us, usual)]
        summaries.append(NewEvent(SUMMARISED, summarised(minute), occurred_at=at_us))
    store.streams.append("board-barn-minutes", ANY_VERSION, summaries)
    visit("now")
    temperature = card(page, "Temperature of cpu")
    expect(temperature).to_contain_text("Lowest 41 °C, highest 49 °C")
    expect(card(page, "Network")).to_contain_text("in 1 kB/s")
    temperature.get_by_role("img").press("ArrowLeft")
    expect(temperature).to_contain_text("+05:30: 46.3 °C")
    follow(page, "Month")
    expect(temperature).to_contain_text("Lowest 39 °C, highest 88 °C")
    expect(card(page, "Disk used: /data").locator("strong")).to_have_text("42 %")
    expect(card(page, "Network")).to_contain_text("in 1 kB/s")
    assert temperature.locator(".line").get_attribute("d").count("M") == 2, "an outage is a gap"
    check_view(page, "now")


def test_any_number_can_be_pinned_and_follows_its_own_stream(page, visit, store) -> None:
    def weigh(stream: str, kilograms: float) -> None:
        store.streams.append(stream, ANY_VERSION, [NewEvent("weighed", {"scale/1": {"net.kg": kilograms}})])

    weigh("hive", 31.5)
    visit("event?stream=hive&version=0")
    press(page, "Pin a chart")
    fill(page, {"Unit": "kg"})
    press(page, "Pin")
    page.reload()
    chart = card(page, "hive: scale/1 net.kg")
    expect(chart.locator("strong")).to_have_text("31.5 kg")
    # The page reloads the series when its live connection opens, and may get the first weight that way. Only the second
    # weight is sure to arrive live.
    for kilograms in (32, 33):
        weigh("other", 99)
        weigh("hive", kilograms)
        expect(chart).to_contain_text(f"Lowest 31.5 kg, highest {kilograms} kg")
    press(chart, "Unpin")
    expect(chart).to_have_count(0)


def test_charts_follow_the_clock_of_the_node_when_the_browser_clock_differs(page, visit, store) -> None:
    store.streams.append("board-barn", ANY_VERSION, [NewEvent(MEASURED, reading(0, 50))])
    page.clock.set_system_time(time.time() + 5 * 86_400)
    visit("now")
    expect(page.locator("#status")).to_contain_text("is 5 days behind this device's")
    expect(card(page, "Temperature").locator("strong")).to_have_text("50 °C")
