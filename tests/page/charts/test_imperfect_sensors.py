"""Tests that charts show only what was measured, and that an admin can mend their history."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from itertools import accumulate, cycle

import pytest
from playwright.sync_api import Page, expect

from shoal import ANY_VERSION, NewEvent
from tests.page.test_large_chart import downloaded
from tests.support.farm import DAY, record
from tests.support.fixtures.page import check_view, fill, follow, press

MAY = datetime(2024, 5, 1, tzinfo=UTC)
UNDRAWN_MINUTES = """async ([stream, from, until]) => {
    const { Series } = await import("./page/charts/series.js");
    const series = new Series({ query: { stream, field: "power" } });
    await series.load({ from: new Date(from).toISOString(), until: new Date(until).toISOString() }, 500);
    const drawn = series.lines[0].runs(from, until).map((run) => run.at(-1).ms - Math.max(from, run[0].start));
    return drawn.reduce((rest, ms) => rest - ms, until - from) / 60_000;
}"""
MINUTES_SINCE_END = """async (stream) => {
    const { Series } = await import("./page/charts/series.js");
    const series = new Series({ query: { stream, field: "celsius" } });
    await series.load({}, 300);
    return Math.round((Date.now() - series.lines[0].runs(0, Date.now()).at(-1).at(-1).ms) / 60_000);
}"""
DRAWN_AGES = """async (stream) => {
    const { Series } = await import("./page/charts/series.js");
    const series = new Series({ query: { stream, field: "celsius" } });
    await series.load({}, 300);
    const age = ({ ms }) => 10 * Math.round((Date.now() - ms) / 600_000);
    return series.lines[0].runs(0, Date.now()).map((run) => [run[0], run.at(-1)].map(age));
}"""


def record_in_may(store, stream: str, field: str, by_minute: dict[int, float]) -> None:
    events = [
        NewEvent("read", {field: value}, occurred_at=MAY + timedelta(minutes=minute))
        for minute, value in by_minute.items()
    ]
    store.streams.append(stream, ANY_VERSION, events)


def save(page: Page) -> None:
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_an_outage_of_an_uneven_sensor_is_a_gap_but_a_rest_is_not(page, visit, store) -> None:
    uneven = [2, 30, 7, 25, 4, 13] * 12
    # At an outage, the last number holds for the sensor's mean pace, which is 13 minutes.
    cases = {
        "some hours": ([*uneven, 480, *uneven], [20], 0, 480 - 13),
        "some days": ([*uneven, 3 * DAY, *uneven], [20], 0, 3 * DAY - 13),
        "at the end": ([*uneven, 480], [20], 0, 480 - 13),
        "at the start": ([*uneven, 480, *uneven], [20], sum(uneven) + 400, 80),
        "a solar panel at night": ([*uneven, 480, *uneven], [0], 0, 0),
        "a kettle on standby": ([1, 1, 1, 400] * 9, [2000, 1990, 1980, 0.4], 0, 0),
        "a door at night": ([*uneven, 480, *uneven], ["closed"], 0, 0),
        "a dead door": ([*uneven, 3 * DAY], ["closed"], 0, 47 * 60),
        "a door that died before the range": ([3 * DAY], ["closed"], 2 * DAY, DAY),
    }
    visit("streams")
    expect(page.locator("h1")).to_have_text("Streams")
    found = {}
    for name, (pauses, values, since, _) in cases.items():
        *minutes, end = accumulate(pauses, initial=0)
        record_in_may(store, name, "power", dict(zip(minutes, cycle(values), strict=False)))
        times_ms = [(MAY + timedelta(minutes=each)).timestamp() * 1000 for each in (since, end)]
        found[name] = page.evaluate(UNDRAWN_MINUTES, [name, *times_ms])
    # A line begins with the interval of its first reading.
    assert found == pytest.approx({name: undrawn for name, (*_, undrawn) in cases.items()}, abs=10)


def test_a_declared_pace_breaks_the_line_and_outlasts_the_defaults(page, visit, store, node) -> None:
    record(store, "tank", "read", [(age, {"level": age}) for age in (600, 590, 300, 297, 290, 5)])
    visit("chart?stream=tank&field=level&range=Day")
    line, dialog = page.locator(".line"), page.get_by_role("dialog")
    expect(line).to_have_attribute("d", re.compile(r"^M[^M]*$"))
    press(page, "Mend the history")
    fill(dialog, {"Reports every": "5m"})
    check_view(page, "chart-mend-pace")
    save(page)
    expect(line).to_have_attribute("d", re.compile(r"^(M[^M]*){3}$"))
    check_view(page, "chart-declared-pace")

    visit("stream?id=tank")
    press(page, "Edit")
    press(page, "Use the defaults")
    save(page)
    press(page, "Edit")
    follow(dialog, "Mended history of level")
    press(page, "Mend the history")
    expect(dialog.get_by_label("Reports every")).to_have_value("5m")
    fill(dialog, {"Reports every": ""})
    save(page)
    assert node.call("GET", f"/v1/stores/{store.name}/overrides?stream=tank")["override"] == {}


def test_the_node_is_asked_whether_the_silence_before_a_live_reading_was_an_outage(
    page, visit, store
) -> None:
    script = """async (minutes) => {
        const { Series } = await import("./page/charts/series.js");
        const series = new Series({ query: { stream: "air", field: "celsius" } });
        await series.load({}, 300);
        const timestamp = new Date(Date.now() + minutes * 60_000).toISOString();
        series.add({ stream_id: "air", event_type: "read", timestamp, data: { celsius: 21 } });
        return series.stale;
    }"""
    record(store, "air", "read", [(age, {"celsius": 20}) for age in range(600, -1, -5)])
    visit("streams")
    expect(page.locator("h1")).to_have_text("Streams")
    assert [page.evaluate(script, minutes) for minutes in (5, 70)] == [False, True]


def test_a_sloped_line_breaks_where_a_reading_has_failed(page, visit, store) -> None:
    readings = [(age, {"celsius": -127 if age in {700, 690} else 20}) for age in range(1400, -1, -10)]
    record(store, "air", "read", readings)
    visit("chart?stream=air&field=celsius&range=Day")
    expect(page.locator(".chart")).to_contain_text("highest 20 °C.2 readings ignored as faulty.")
    assert page.evaluate(DRAWN_AGES, "air") == [[1400, 700], [680, 0]]


def test_the_line_of_a_dead_probe_ends_although_its_device_goes_on(page, visit, store) -> None:
    for stream, minutes, failure in (
        ("steady", range(1400, 700, -5), {}),
        ("uneven", (1400, 1390, 1000, 950, 705), {"celsius": None}),
    ):
        readings = [(each, {"celsius": -each / 50}) for each in minutes]
        record(
            store, stream, "read", readings + [(each, {"uptime": 1} | failure) for each in range(700, 0, -5)]
        )
        visit(f"chart?stream={stream}&field=celsius&range=Day")
        expect(page.locator(".badge", has_text="silent")).to_be_visible()
        assert page.evaluate(MINUTES_SINCE_END, stream) - 700 in range(-1, 3)
        check_view(page, f"dead-probe-{stream}")


def test_a_loss_stays_a_gap_after_the_probe_has_recovered(page, visit, store) -> None:
    readings = {1400: 1, 1390: 2, 1000: 3, 900: None, 700: 4, 650: "error", 300: 5, 290: 6}
    record(store, "air", "read", [(age, {"celsius": each}) for age, each in readings.items()])
    visit("chart?stream=air&field=celsius&range=Day")
    check_view(page, "recovered-probe")
    assert page.evaluate(DRAWN_AGES, "air") == [[1400, 900], [700, 650], [300, 0]]


def test_a_kettle_is_drawn_at_its_mean_over_time_also_when_it_is_all_rolled_up(page, visit, store) -> None:
    boils = {hour * 60 + minute: watts for hour in range(96) for minute, watts in ((5, 2000), (8, 0))}
    record_in_may(store, "kettle", "watts", boils)
    record(store, "kettle", "left", [(0, {})])
    store.retention.set("kettle", max_count=100_000, roll_up_ms=3_600_000)
    assert store.streams.scavenge("kettle", keep_versions=1, require_snapshot=False).events == len(boils)
    visit("chart?stream=kettle&field=watts&from=2024-04-20T00:00Z&until=2024-05-20T00:00Z")
    for key in ("Home", "ArrowRight"):
        page.locator(".plot > svg").press(key)
    expect(page.locator(".tip b")).to_have_text("100 W")
    row = downloaded(page)[1]
    assert (row["mean"], round(float(row["time_mean"]))) == ("1000", 100)


def test_a_total_names_the_time_of_its_readings(page, visit, store, node) -> None:
    record_in_may(store, "meter", "total", {0: 100, DAY: 102, 5 * DAY: 110})
    node.call(
        "PATCH", f"/v1/stores/{store.name}/overrides?stream=meter", {"fields": {"total": {"counter": True}}}
    )
    for since, total in (("04-20", "10 from 1 May 2024"), ("05-04", "8 from 2 May 2024")):
        visit(f"chart?stream=meter&field=total&from=2024-{since}T00:00Z&until=2024-05-20T00:00Z")
        expect(page.locator(".values")).to_have_text(f"{total} to 6 May 2024")
        expect(page.locator(".bar.late")).to_have_count(1)
    assert downloaded(page)[0].popitem() == ("local_time", "2024-05-06 00:00:00")


def test_an_admin_mends_the_history_and_undoes_it(page, visit, store, node) -> None:
    record(store, "old", "imported", [(3 * DAY, {"celsius": 5})])
    record(
        store,
        "air",
        "read",
        [(60 - 9 * n, {"celsius": each}) for n, each in enumerate((20, 85, 21, -127, 22, 21))],
    )
    visit("chart?stream=air&field=celsius&range=Week")
    chart, dialog = page.locator(".chart"), page.get_by_role("dialog")
    press(page, "Mend the history")
    fill(dialog, {"Lowest valid value": "-30", "Highest valid value": "-40", "Continues": "old"})
    expect(dialog).to_contain_text("must not be above the highest")
    fill(dialog, {"Highest valid value": "60"})
    expect(dialog).to_contain_text("takes out 2 of 6 readings")
    expect(dialog).to_contain_text("old has 1 reading")
    press(dialog, "Ignore a period")
    expect(dialog).to_contain_text("takes out 6 of 6 readings")
    check_view(page, "chart-mend")
    save(page)
    expect(chart).to_contain_text("7 readings ignored")
    press(page, "Mend the history")
    press(dialog, "Remove")
    save(page)
    record(store, "air", "read", [(0, {"celsius": 85})])
    expect(chart).to_contain_text("Lowest 5 °C, highest 22 °C.3 readings ignored")

    visit("stream?id=air")
    press(page, "Edit")
    press(page, "Use the defaults")
    save(page)
    path = f"/v1/stores/{store.name}/overrides?stream=air"
    assert node.call("GET", path)["override"] == {
        "continues": "old",
        "fields": {"celsius": {"valid": [-30, 60]}},
    }

    press(page, "Edit")
    follow(dialog, "Mended history of celsius")
    press(page, "Mend the history")
    fill(dialog, {"Lowest valid value": "", "Highest valid value": "", "Continues": ""})
    save(page)
    expect(chart).to_contain_text("highest 85 °C")
    assert node.call("GET", path)["override"] == {}
