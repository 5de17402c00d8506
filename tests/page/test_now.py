"""The board's own readings, and the choice of a range."""

from __future__ import annotations

import math
import re
import subprocess
import sys
import time
from uuid import uuid4

from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from shoal_device.minutes import SUMMARISED, summarised
from shoal_device.readings import MEASURED
from tests.support.farm import board_reading
from tests.support.fixtures.page import card, check_view, fill, follow, press
from tests.support.processes.shoald import clean_environ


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
    for_minute = {now_us - ago * 4_000_000: round(45 + 4 * math.sin(ago / 3), 1) for ago in range(29, -1, -1)}
    store.streams.append(
        "board-barn",
        ANY_VERSION,
        [NewEvent(MEASURED, board_reading(*each), occurred_at=each[0]) for each in for_minute.items()],
    )
    summaries = []
    for hours in (*range(700, 400, -1), *range(300, 0, -1)):
        at_us, usual = now_us - hours * 3_600_000_000, round(45 + 6 * math.sin(hours / 15), 1)
        minute = [board_reading(at_us, 88 if hours == 500 else usual + 2), board_reading(at_us, usual)]
        summaries.append(NewEvent(SUMMARISED, summarised(minute), occurred_at=at_us))
    store.streams.append("board-barn-minutes", ANY_VERSION, summaries)
    visit("now?range=10 min")
    temperature = card(page, "Temperature of cpu")
    expect(temperature).to_contain_text("Lowest 41 °C, highest 49 °C")
    expect(card(page, "Network")).to_contain_text("in 500 B/s")
    temperature.locator("[role=img]").press("ArrowLeft")
    expect(temperature).to_contain_text("+05:30: 46.3 °C")
    follow(page, "Month")
    expect(temperature).to_contain_text("Lowest 39 °C, highest 88 °C")
    expect(card(page, "Disk used: /data").locator("strong")).to_have_text("42 %")
    expect(card(page, "Network")).to_contain_text("in 500 B/s")
    starts = re.findall(r"M[^L]*", temperature.locator(".line").get_attribute("d"))
    assert len(starts) == 2, f"only the outage is a gap: {starts}"
    check_view(page, "now")


def test_only_the_agents_streams_feed_the_boards_charts(page, visit, store) -> None:
    for stream, celsius in (("board-barn", 50), ("board-attic", 60), ("hive", 99)):
        store.streams.append(stream, ANY_VERSION, [NewEvent(MEASURED, board_reading(0, celsius))])
    store.streams.append("board-room", ANY_VERSION, [NewEvent("counted", {"people": 4})])
    visit("now")
    temperature = card(page, "Temperature of cpu").locator("strong")
    expect(temperature).to_have_text("50 °C")
    expect(page.locator(".tile h3")).to_have_text(["board-room", "hive"])
    boards = page.get_by_label("Board", exact=True)
    expect(boards.locator("option")).to_have_text(["attic", "barn"])
    boards.select_option("attic")
    expect(temperature).to_have_text("60 °C")
    visit("now?board=hive")
    expect(temperature).to_have_text("50 °C")


def test_the_boards_section_stays_closed_and_then_reads_no_series(page, visit, store) -> None:
    store.streams.append("board-barn", ANY_VERSION, [NewEvent(MEASURED, board_reading(0, 50))])
    visit("now")
    temperature = card(page, "Temperature of cpu").locator("strong")
    page.get_by_text("The board", exact=True).click()
    page.wait_for_function("() => Object.values(localStorage).includes('closed')")
    page.reload()
    urls = []
    page.on("request", lambda request: urls.append(request.url))
    store.streams.append("board-barn", ANY_VERSION, [NewEvent(MEASURED, board_reading(1, 51))])
    store.streams.append("hive", ANY_VERSION, [NewEvent("weighed", {"kilograms": 31.5})])
    expect(card(page, "hive").locator(".head strong")).to_have_text("31.5")
    expect(temperature).to_be_hidden()
    assert [url for url in urls if "series?stream=board-" in url] == []
    page.get_by_text("The board", exact=True).click()
    expect(temperature).to_have_text("51 °C")


def test_the_events_view_hides_the_boards_readings_unless_asked(page, visit, store) -> None:
    store.streams.append("board-room", ANY_VERSION, [NewEvent("booked", {})])
    store.streams.append("board-barn", ANY_VERSION, [NewEvent(MEASURED, board_reading(0, 50))] * 900)
    visit("events")
    types = page.locator("td[data-label=Type]")
    expect(types).to_have_text(["booked"])
    store.streams.append("board-barn", ANY_VERSION, [NewEvent(MEASURED, board_reading(0, 50))])
    store.streams.append("door", ANY_VERSION, [NewEvent("opened", {})])
    expect(types).to_have_text(["opened", "booked"])
    follow(page, "Show the board's readings")
    expect(types).to_have_text(["opened"] + [MEASURED] * 24)
    follow(page, "Hide the board's readings")
    expect(types).to_have_text(["opened", "booked"])
    fill(page, {"Stream": "board-barn"})
    press(page, "Search")
    expect(types).to_have_text([MEASURED] * 25)


def test_charts_follow_the_clock_of_the_node_when_the_browser_clock_differs(page, visit, store) -> None:
    store.streams.append("board-barn", ANY_VERSION, [NewEvent(MEASURED, board_reading(0, 50))])
    page.clock.set_system_time(time.time() + 5 * 86_400)
    visit("now")
    expect(page.locator("#status")).to_contain_text("is 5 days behind this device's")
    expect(card(page, "Temperature").locator("strong")).to_have_text("50 °C")


def test_ranges_are_offered_only_while_there_is_a_chart(page, visit, node, store, store_name) -> None:
    ranges = page.get_by_role("navigation", name="Time range")
    for _ in range(3):
        store.streams.append(f"order-{uuid4()}", ANY_VERSION, [NewEvent("placed", {"cents": 250})])
    visit("now")
    expect(card(page, "Many short streams")).to_be_visible()
    expect(ranges).to_be_hidden()

    chart = {"title": "Sales", "unit": "", "query": {"stream_pattern": "order-*", "field": "cents"}}
    dashboard = f"/v1/stores/{store_name}/dashboard"
    node.call("PUT", dashboard, {"charts": [chart], "revision": node.call("GET", dashboard)["revision"]})
    expect(ranges).to_be_visible()
    page.get_by_text("Dashboard", exact=True).click()
    expect(ranges).to_be_hidden()

    store.streams.append("hive", ANY_VERSION, [NewEvent("weighed", {"kilograms": 31.5})])
    expect(ranges).to_be_visible()
    page.get_by_role("searchbox").fill("cellar")
    expect(ranges).to_be_hidden()

    store.streams.append("diary", ANY_VERSION, [NewEvent("noted", {})])
    visit("stream?id=diary")
    expect(card(page, "History")).to_be_visible()
    expect(ranges).to_be_hidden()
