"""The web page shows the gaps that a salvage has left."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

from playwright.sync_api import expect

from shoal import NewEvent
from tests.page.test_large_chart import downloaded
from tests.support.placeholders import with_gaps
from tests.support.processes.shoald import running


def test_lists_and_charts_show_lost_events(page, tmp_path, expected_errors) -> None:
    expected_errors.append("/aggregate")  # it is refused across a gap
    reading = ("s", NewEvent("t", {"n": 1}))
    planned = [reading, ("s", None), ("s", NewEvent("$lost", {})), reading]
    with ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop
        thread.submit(asyncio.run, with_gaps(tmp_path / "shed", planned)).result()
    with running(tmp_path, "shed") as (node,):
        for view in ("events", "stream?id=s"):
            page.goto(f"{node.url}/#/{view}")
            expect(page.locator("td[data-label=Type]")).to_have_text(["t", "$lost", "lost to damage", "t"])
        expect(page.get_by_role("alert")).to_contain_text("lost")
        page.goto(f"{node.url}/#/event?stream=s&version=1")
        expect(page.get_by_text("This event was lost to damage")).to_be_visible()
        page.goto(f"{node.url}/#/chart?stream=s&field=n&range=All")
        expect(page.locator(".chart")).to_contain_text("1 event lost to damage")
        assert {row["lost"] for row in downloaded(page)} == {"1"}
        page.goto("about:blank")
