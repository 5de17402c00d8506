"""Tests that the page's CSV escapes formulas by the node's rule, with the table that the node's tests use."""

import csv
import io
import json
from pathlib import Path

from playwright.sync_api import expect

from tests.support.farm import record
from tests.support.fixtures.page import press

CASES = json.loads((Path(__file__).parents[2] / "support/formulas.json").read_bytes())


def test_text_is_escaped_as_the_table_says(page, visit) -> None:
    visit("streams")
    escaped = page.evaluate(
        "async (texts) => texts.map((await import('./page/charts/csv.js')).escapeFormulas)",
        [text for text, _ in CASES],
    )
    assert escaped == [each for _, each in CASES]


def test_no_name_or_state_in_a_download_is_a_formula(page, visit, store) -> None:
    record(
        store,
        "a;=1",
        "measured",
        [(2, {"b;=2": -3.5, "state": "x;=1+1;y"}), (1, {"b;=2": -3.5, "state": "ok"})],
    )
    visit("stream?id=a%3B%3D1")
    expect(page.locator(".chart").filter(has_text="-3.5")).to_be_visible()
    expect(page.locator(".chart").filter(has_text="x;=1+1;y")).to_be_visible()
    with page.expect_download() as download:
        press(page, "Download CSV")
    text = download.value.path().read_text("utf-8-sig")
    cells = {cell for row in csv.reader(io.StringIO(text)) for cell in row}
    assert {"a;'=1", "b;'=2", "x;'=1+1;y", "-3.5"} <= cells
    assert ";=" not in text
