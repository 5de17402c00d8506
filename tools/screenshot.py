"""Takes the README's screenshot of the web page, from a real node and broker with the simulated home."""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import expect, sync_playwright

from tests.support import ROOT
from tests.support.home.connected import connected
from tests.support.home.house import Home

SCREENSHOT = ROOT / "docs/page.png"
WIDTH, HEIGHT = 1440, 1150
BOTTOMS = "all => all.map((each) => each.getBoundingClientRect().bottom)"


def main() -> None:
    """Write the screenshot."""
    chromium = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if chromium is None:
        raise SystemExit("the screenshot needs Chromium (Debian: apt install chromium)")
    with (
        TemporaryDirectory() as directory,
        connected(Home(time.time()), Path(directory)) as (node, _),
        sync_playwright() as playwright,
    ):
        page = playwright.chromium.launch(executable_path=chromium).new_page(
            viewport={"width": WIDTH, "height": HEIGHT}, locale="en-GB"
        )
        page.goto(node.url)
        page.locator(".line[d*='L']").first.wait_for()
        expect(page.get_by_text("Loading…")).to_have_count(0, timeout=30_000)
        # The picture ends below the last row of tiles that fits.
        bottom = max(each for each in page.locator(".tile").evaluate_all(BOTTOMS) if each < HEIGHT)
        page.screenshot(path=SCREENSHOT, clip={"x": 0, "y": 0, "width": WIDTH, "height": bottom + 12})


if __name__ == "__main__":
    main()
