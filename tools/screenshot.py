"""Takes the manual's pictures of the web page from `make demo`, while its alarm fires."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

ROOT = Path(__file__).parents[1]
DOCS = ROOT / "docs"
WIDTH, HEIGHT = 1440, 900
GUIDE_WIDTH = 1200
GUIDE_HEIGHT = 720


@contextmanager
def demo() -> Iterator[str]:
    """Run the demo, and yield its address."""
    command = [sys.executable, "-m", "tools.demo"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8") as process:
        try:
            for line in process.stdout or ():
                if found := re.search(r"http://\S+", line):
                    yield found[0]
                    return
            raise SystemExit("the demo has ended without an address")
        finally:
            process.terminate()
            process.communicate()


def main() -> None:
    """Write the screenshots."""
    chromium = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    if chromium is None:
        raise SystemExit("the screenshot needs Chromium (Debian: apt install chromium)")
    with demo() as url, sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium).new_page(
            viewport={"width": WIDTH, "height": HEIGHT}, locale="en-GB"
        )
        page.goto(url)
        _take_tiles(page)
        page.set_viewport_size({"width": GUIDE_WIDTH, "height": GUIDE_HEIGHT})
        _take_chart(page)
        _take_alarms(page)


def _wait_for_charts(page: Page) -> None:
    page.locator(".line[d*='L']").first.wait_for()
    expect(page.get_by_text("Loading…")).to_have_count(0, timeout=30_000)


def _take_tiles(page: Page) -> None:
    page.locator(".tile").get_by_text("firing").first.wait_for(timeout=60_000)
    _wait_for_charts(page)
    # One row of tiles leaves room for the commands on the README's first screen.
    bottom = page.locator(".tile").first.evaluate("tile => tile.getBoundingClientRect().bottom")
    page.screenshot(path=DOCS / "page.png", clip={"x": 0, "y": 0, "width": WIDTH, "height": bottom + 12})


def _take_chart(page: Page) -> None:
    page.locator(".tile", has_text="°C").locator("svg:has(.line[d*='L'])").first.click()
    page.get_by_text("Mend the history").wait_for()
    page.mouse.move(0, 0)
    _wait_for_charts(page)
    page.screenshot(path=DOCS / "pictures/chart.png", full_page=True)


def _take_alarms(page: Page) -> None:
    page.get_by_role("navigation", name="Views").get_by_role("link", name="Alarms").click()
    page.get_by_text("Fires when").first.wait_for()
    page.screenshot(path=DOCS / "pictures/alarms.png")


if __name__ == "__main__":
    main()
