"""Real boards for the tests of the web page, and the checks that every view has to pass."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

from playwright.sync_api import Locator, Page, expect
from shoald_process import clean_environ

from shoal_host.local_cluster import Place, free_ports, issue_identities, shoald_options

AXE = Path(sys.prefix) / "node_modules/axe-core/axe.min.js"
SCREENSHOTS = Path(__file__).parents[2] / "build/screenshots"
SCREENS = ((2560, 1440, "dark"), (360, 740, "light"))


class Board:
    """A `shoald` process."""

    def __init__(self, place: Place, places: list[Place]) -> None:
        self.name, self.url, self.data_dir = place.node_id, place.url, place.data_dir
        self._options = shoald_options(place, places)

    def start(self) -> None:
        command = (sys.executable, "-m", "shoal", *self._options)
        self.process = subprocess.Popen(command, env=clean_environ(), stdout=subprocess.PIPE)
        assert b"ready" in self.process.stdout.readline()

    def kill(self) -> None:
        with self.process:
            self.process.kill()

    def call(self, method: str, path: str, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = Request(self.url + path, data, {"Content-Type": "application/json"}, method=method)  # noqa: S310 - our board
        with urlopen(request) as answer:  # noqa: S310 - our board
            return json.loads(answer.read() or "null")


@contextmanager
def running(directory: Path, *names: str) -> Iterator[list[Board]]:
    """One board, or a cluster."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * len(names))]
    keys = issue_identities(directory / "tls", names)
    places = [Place(name, addresses.pop(), addresses.pop(), directory / name, keys[name]) for name in names]
    boards = [Board(place, places) for place in places]
    with ExitStack() as stack:
        for board in boards:
            stack.callback(board.kill)
            board.start()
        yield boards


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
