"""What a user does on the web page, and the checks that every view has to pass."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from playwright.sync_api import Locator, Page, expect

AXE = Path(sys.prefix) / "node_modules/axe-core/axe.min.js"
SCREENSHOTS = Path(__file__).parents[2] / "build/screenshots"
SCREENS = ((2560, 1440, "dark"), (360, 740, "light"))


def card(page: Page, title: str) -> Locator:
    return page.locator("section", has=page.get_by_role("heading", name=title))


def press(within: Page | Locator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


def follow(within: Page | Locator, name: str) -> None:
    within.get_by_role("link", name=name, exact=True).first.click()


def fill(within: Page | Locator, values: dict[str, str]) -> None:
    for label, value in values.items():
        within.get_by_label(label, exact=True).fill(value)


def confirm(within: Locator, action: str, consequence: str) -> None:
    """Press a button, see that its dialog tells the consequence, and agree."""
    press(within, action)
    dialog = within.page.get_by_role("dialog")
    expect(dialog).to_contain_text(consequence)
    press(dialog, action)
    expect(dialog).to_have_count(0)


def check_view(page: Page, name: str) -> None:
    """Narrow and wide, light and dark: nothing sticks out, and axe finds nothing. Saves a screenshot of each."""
    expect(page.get_by_text("Loading…")).to_have_count(0)
    expect(page.locator("body")).not_to_contain_text(re.compile(r"NaN|undefined|\[object"))
    page.evaluate(AXE.read_text("utf-8"))
    for width, height, scheme in SCREENS:
        page.set_viewport_size({"width": width, "height": height})
        page.emulate_media(color_scheme=scheme)
        page.screenshot(path=SCREENSHOTS / f"{name}-{width}.png", caret="initial")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        found = page.evaluate("axe.run({resultTypes: ['violations']}).then((result) => result.violations)")
        assert [(each["id"], each["nodes"][0]["html"]) for each in found] == []
