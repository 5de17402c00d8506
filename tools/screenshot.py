"""Takes the README's screenshot of the web page, from a real node with a week of example readings."""

from __future__ import annotations

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import expect, sync_playwright

import shoal.sync
from tests.support import ROOT
from tests.support.farm import record_farm
from tests.support.processes.shoald import running

SCREENSHOT = ROOT / "docs/page.png"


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
            viewport={"width": 1280, "height": 900}
        )
        record_farm(store)
        page.goto(node.url)
        page.locator(".line[d*='L']").first.wait_for()
        expect(page.get_by_text("Loading…")).to_have_count(0)
        board = page.locator("details").bounding_box()
        assert board is not None
        page.screenshot(path=SCREENSHOT, clip={"x": 0, "y": 0, "width": 1280, "height": board["y"]})


if __name__ == "__main__":
    main()
