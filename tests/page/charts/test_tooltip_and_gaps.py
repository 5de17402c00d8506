"""Tests where the lines of a chart are broken, and that its tooltip reads exactly the lines that are drawn."""

from __future__ import annotations

import time
from itertools import accumulate
from random import Random

from playwright.sync_api import Page, expect

from shoal import ANY_VERSION, NewEvent
from tests.support.farm import DAY, record
from tests.support.fixtures.page import check_view

GAPS = """async ([stream, field, from, until]) => {
    const { Series } = await import("./page/charts/series.js");
    const series = new Series({ query: { stream, field } });
    await series.load({ from: new Date(from).toISOString(), until: new Date(until).toISOString() }, 500);
    const runs = series.lines[0].runs(from, until).map((run) => run.filter(({ added }) => !added));
    return runs.slice(1).map((run, index) => run[0].start - runs[index].at(-1).ms);
}"""


def point_at(page: Page, share: float) -> None:
    box = page.locator(".plot > svg").bounding_box()
    page.mouse.move(box["x"] + box["width"] * share, box["y"] + box["height"] / 2)


def gaps_s(page: Page, store, stream: str, pauses_s: list[int], value: object) -> list[int]:
    """Record readings until the last full hour. Return the pause that each gap of their line stands for."""
    expect(page.locator("h1")).to_have_text("Streams")
    times_s = [*accumulate(pauses_s, initial=0)]
    # The node sees only the pauses across full hours, so the readings must always lie at the same minutes.
    end_s = int(time.time()) // 3600 * 3600
    start_s = end_s - times_s[-1]
    events = [NewEvent("read", {"level": value}, occurred_at=(start_s + each) * 10**6) for each in times_s]
    store.streams.append(stream, ANY_VERSION, events)
    found = page.evaluate(GAPS, [stream, "level", (start_s - 60) * 1000, end_s * 1000])
    # A gap is measured between intervals, so it is a little shorter than its pause.
    return [min(pauses_s, key=lambda pause_s: abs(pause_s - each / 1000)) for each in found]


def test_only_outages_are_gaps_when_the_pace_changes(page, visit, store) -> None:
    random = Random(1)
    dense, sparse = [30] * 300, [3600] * 20
    on_change = [round(random.expovariate(1 / 900)) + 1 for _ in range(200)]
    cases = {
        "sparse before dense": (sparse + dense, []),
        # Nothing before the first long pause tells it from an outage.
        "dense before sparse": (dense + sparse, [3600]),
        "three early readings": ([86_400] * 3 + dense, []),
        "a pause before the live readings": ([*sparse, 5000, *dense], []),
        "changes before regular readings": (on_change + dense, []),
        "a lost reading": ([*sparse, 7200, *sparse, *dense], []),
        "an outage in the history": ([*sparse, 20_000, *sparse, *dense], [20_000]),
        "an outage before a slower pace": ([*dense, 600, *dense, *sparse], [600, 3600]),
        "an outage between both": ([*sparse, 86_400, *dense], [86_400]),
        "one reading within an outage": ([*dense, 900, 800, *dense], [900, 800]),
        "a reading a day before the others": ([86_400, *dense], []),
        "a reading two days before the others": ([172_800, *dense], [172_800]),
    }
    visit("streams")
    found = {name: gaps_s(page, store, name, pauses, 1) for name, (pauses, _) in cases.items()}
    assert found == {name: gaps for name, (_, gaps) in cases.items()}


def test_the_states_of_a_steady_sensor_have_a_gap_at_an_outage_but_not_at_a_slower_pace(
    page, visit, store
) -> None:
    dense, sparse = [30] * 20, [3600] * 20
    visit("streams")
    assert gaps_s(page, store, "pump", [*dense, 600, *dense], value=True) == [600]
    assert gaps_s(page, store, "fan", [*sparse, 20_000, *sparse, *dense], value=True) == [20_000]


def test_the_tooltip_has_the_lines_that_are_drawn_at_the_pointer(page, visit, store) -> None:
    for room in range(5):
        ages = [*range(DAY + 60 + 2 * room, 15, -10), *(half / 2 for half in range(20, 0, -1))]
        if room == 4:
            ages = [age for age in ages if not 0.4 * DAY < age < 0.6 * DAY]
        record(store, f"room-{room}", "measured", [(age, {"celsius": 15 + room}) for age in ages])
    visit("chart?stream_pattern=room-*&field=celsius&range=Day")
    expect(page.locator(".line")).to_have_count(5)
    assert [line.get_attribute("d").count("M") for line in page.locator(".line").all()] == [1, 1, 1, 1, 2]
    values = [f"{celsius} °C" for celsius in range(15, 20)]
    for share, lines in ((0.001, 5), (0.123, 5), (0.42, 4), (0.58, 4), (0.777, 5), (0.999, 5), (0.3, 5)):
        point_at(page, share)
        expect(page.locator(".tip b")).to_have_text(values[:lines])
    for key in ("End", "ArrowLeft", "Home", "ArrowRight"):
        page.get_by_role("img", name="Temperature").press(key)
        expect(page.locator(".tip b")).to_have_text(values)
    check_view(page, "chart-tooltip")


def test_a_short_range_knows_the_pace_before_it(page, visit, store) -> None:
    live = [half / 2 for half in range(40, 0, -1)]
    histories = {"hourly": range(1270, 69, -60), "interrupted": range(270, 69, -1)}
    for stream, history in histories.items():
        record(store, stream, "measured", [(age, {"celsius": 20}) for age in (*history, *live)])
    visit("chart?stream_pattern=*&field=celsius&range=Hour")
    expect(page.locator(".line")).to_have_count(2)
    point_at(page, 0.3)
    expect(page.locator(".tip bdi")).to_have_text(["hourly"], ignore_case=True)


def test_a_state_holds_in_the_tooltip_between_sparse_readings(page, visit, store) -> None:
    ages = [*range(DAY + 30, 30, -60), *range(20, 0, -1)]
    record(store, "pump", "reported", [(age, {"mode": "ON" if age > DAY / 2 else "OFF"}) for age in ages])
    visit("chart?stream=pump&field=mode&range=Day")
    expect(page.locator(".state")).to_have_count(2)
    for share, state in ((0.001, "on"), (0.5, "on"), (0.54, "off")):
        point_at(page, share)
        expect(page.locator(".tip b")).to_have_text(state, ignore_case=True)


def test_the_tooltip_of_many_lines_stays_on_a_phones_screen(page, visit, store) -> None:
    for room in range(30):
        record(store, f"room-{room}", "measured", [(age, {"celsius": room}) for age in (90, 30)])
    page.set_viewport_size({"width": 360, "height": 640})
    visit("chart?stream_pattern=room-*&field=celsius&range=Hour")
    expect(page.locator(".line")).to_have_count(30)
    plot = page.locator(".plot > svg")
    plot.evaluate("plot => plot.scrollIntoView()")
    box, touch = plot.bounding_box(), page.context.new_cdp_session(page)
    for x in (box["x"] + 1, box["x"] + box["width"] - 1):
        finger = {"x": x, "y": box["y"] + 20}
        touch.send("Input.dispatchTouchEvent", {"type": "touchStart", "touchPoints": [finger]})
        touch.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})
        expect(page.locator(".tip b")).to_have_count(30)
        expect(page.locator(".tip")).to_be_in_viewport(ratio=1)
