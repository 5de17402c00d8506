"""Tests that charts show only what was measured, and that an admin can mend their history."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import accumulate

from playwright.sync_api import Page, expect

from shoal import ANY_VERSION, NewEvent
from tests.page.test_large_chart import downloaded
from tests.support.farm import DAY, record
from tests.support.fixtures.page import check_view, fill, follow, press

UNDRAWN_MINUTES = """async ([minutes, value, from]) => {
    const { Line, single } = await import("./page/charts/line.js");
    const times = minutes.map((each) => each * 60_000);
    const until = times.pop();
    const line = new Line("air", "", times.map((ms) => single(ms, value)), { regular: false });
    const drawn = line.runs(from * 60_000, until).map((run) => run.at(-1).ms - Math.max(from * 60_000, run[0].ms));
    return drawn.reduce((rest, ms) => rest - ms, until) / 60_000 - from;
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
    start = datetime(2024, 5, 1, tzinfo=UTC)
    events = [
        NewEvent("read", {field: value}, occurred_at=start + timedelta(minutes=minute))
        for minute, value in by_minute.items()
    ]
    store.streams.append(stream, ANY_VERSION, events)


def save(page: Page) -> None:
    press(page, "Save")
    expect(page.get_by_role("dialog")).to_have_count(0)


def test_an_outage_of_an_uneven_sensor_is_a_gap_but_a_rest_is_not(page, visit) -> None:
    uneven = [2, 30, 7, 25, 4, 13] * 12
    cases = {
        "some hours": ([*uneven, 480, *uneven], 20, 0, 480),
        "some days": ([*uneven, 3 * DAY, *uneven], 20, 0, 3 * DAY),
        "at the end": ([*uneven, 480], 20, 0, 480),
        "at the start": ([480, *uneven], 20, 400, 80),
        "a solar panel at night": ([*uneven, 480, *uneven], 0, 0, 0),
        "a kettle on standby": ([1, 1, 1, 400] * 9, 0.4, 0, 0),
        "a door at night": ([*uneven, 480, *uneven], "closed", 0, 0),
        "a dead door": ([*uneven, 3 * DAY], "closed", 0, 47 * 60),
        "a door that died before the range": ([3 * DAY], "closed", 2 * DAY, DAY),
    }
    visit("streams")
    for name, (pauses, value, since, undrawn) in cases.items():
        assert page.evaluate(UNDRAWN_MINUTES, [[*accumulate(pauses, initial=0)], value, since]) == undrawn, (
            name
        )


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
        assert page.evaluate(MINUTES_SINCE_END, stream) - (700 if failure else 705) in range(-1, 3)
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
