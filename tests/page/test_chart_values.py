"""The values that a chart shows, and its message when it finds none."""

from __future__ import annotations

from playwright.sync_api import expect

from shoal import ANY_VERSION, NewEvent
from shoal_device.readings import MEASURED
from tests.support.fixtures.page import card, check_view, fill, press


def test_a_chart_reports_a_missing_field_and_reads_booleans_and_strings(page, visit, store) -> None:
    def log(data: dict) -> None:
        store.streams.append("logger", ANY_VERSION, [NewEvent("logged", data)])

    store.streams.append("k-1", ANY_VERSION, [NewEvent(MEASURED, {"cpu_percent": 20})])
    log({"open": True, "Temp., C": "n/a", "volts": "3.3"})
    visit("now")
    expect(card(page, "No readings of the board yet")).to_be_visible()
    press(page, "Pin a chart")
    fill(page, {"Event type": "logged", "Field": "Temp., C"})
    press(page, "Pin")
    chart = card(page, "logged: Temp")
    expect(chart).to_contain_text("a number in the field Temp., C. The last one has numbers in open, volts.")
    check_view(page, "now-without-values")
    for value, shown in ((" 21.5", "21.5"), (False, "0"), ("1e1", "10")):
        log({"Temp., C": value})
        expect(chart.locator("strong")).to_have_text(shown)
