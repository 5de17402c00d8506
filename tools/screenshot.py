"""Takes the README's screenshot of the web page, from a real node with a minute of example readings."""

from __future__ import annotations

import math
import shutil
import time
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from playwright.sync_api import expect, sync_playwright

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal_device.readings import MEASURED, Reading, Space, measured
from tests.support import ROOT
from tests.support.processes.shoald import running

SCREENSHOT = ROOT / "docs/page.png"
GB = 10**9


def reading(second: int, random: Random) -> Reading:
    """The state of a lightly loaded board, `second` seconds after its start."""
    load = 18 + 12 * math.sin(second / 6) + random.uniform(0, 6)
    return Reading(
        cpu_percent=round(load, 1),
        load_1m=round(0.4 + 0.1 * math.sin(second / 15), 2),
        load_5m=0.4,
        load_15m=0.4,
        memory_total_bytes=GB,
        memory_available_bytes=int(0.78 * GB - load * 10**6),
        disks={"/data": Space(15 * GB, 3 * GB, 12 * GB)},
        disk_read_bytes=second * 400,
        disk_written_bytes=second * 5_000 + random.randrange(2_000),
        network_received_bytes=second * 3_000 + random.randrange(2_500),
        network_sent_bytes=second * 1_200 + random.randrange(900),
        temperatures_celsius={"cpu": round(46 + 2 * math.sin(second / 9), 1)},
        processes=31,
    )


def last_minute() -> list[NewEvent]:
    """An event for each of the last sixty seconds."""
    random, start_us = Random(1), time.time_ns() // 1000 - 60_000_000
    states = [reading(second, random) for second in range(61)]
    times = {second: start_us + second * 1_000_000 for second in range(1, 61)}
    return [
        NewEvent(MEASURED, measured(states[second], states[second - 1], at_us), occurred_at=at_us)
        for second, at_us in times.items()
    ]


def main() -> None:
    """Write the screenshot."""
    chromium = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if chromium is None:
        raise SystemExit("the screenshot needs Chromium (Debian: apt install chromium)")
    with (
        TemporaryDirectory() as directory,
        running(Path(directory), "barn") as (node,),
        shoal.sync.connect(node.url) as store,
        sync_playwright() as playwright,
    ):
        page = playwright.chromium.launch(executable_path=chromium).new_page(
            viewport={"width": 1200, "height": 758}
        )
        store.streams.append("board-barn", ANY_VERSION, last_minute())
        page.goto(node.url)
        page.locator(".line[d*='L']").first.wait_for()
        expect(page.get_by_text("Loading…")).to_have_count(0)
        page.screenshot(path=SCREENSHOT)


if __name__ == "__main__":
    main()
