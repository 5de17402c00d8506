"""Fixtures for web page tests: a real Chromium browser, and a real node with one store for each test."""

from __future__ import annotations

import shutil
from itertools import count

import pytest
from playwright.sync_api import expect, sync_playwright

import shoal.sync
from tests.support.farm import record_farm
from tests.support.processes.shoald import running

STORE_NUMBERS = count(1)

expect.set_options(timeout=20_000)


@pytest.fixture(scope="session", autouse=True)
def nothing_blocks_the_loop() -> None:
    """Disable the check for blocking calls on the event loop.

    Playwright's synchronous API makes this thread appear to run an event loop.
    """


@pytest.fixture(scope="session")
def browser_program() -> str:
    program = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    assert program, "these tests need Chromium (Debian: apt install chromium)"
    return program


@pytest.fixture(scope="session")
def browser(browser_program):
    with sync_playwright() as playwright:
        # The headless shell has the same engine, but does not build a whole browser window for each test.
        yield playwright.chromium.launch(
            executable_path=shutil.which("chromium-headless-shell") or browser_program
        )


@pytest.fixture
def expected_errors() -> list[str]:
    """A list to which a test adds substrings of the console errors that it expects.

    Chromium logs each failed request.
    """
    return []


@pytest.fixture
def page(browser, expected_errors):
    """A browser tab in the time zone UTC+5:30.

    Console errors, exceptions and requests to other hosts fail the test.
    """
    errors, urls = [], []
    with browser.new_context(timezone_id="Asia/Kolkata", locale="en-GB") as context:
        context.on(
            "console",
            lambda line: line.type == "error" and errors.append(f"{line.text} {line.location['url']}"),
        )
        context.on("weberror", lambda thrown: errors.append(thrown.error.stack))
        context.on("request", lambda request: urls.append(request.url))
        yield context.new_page()
    assert [error for error in errors if not any(part in error for part in expected_errors)] == []
    assert [url for url in urls if not url.startswith("http://127.0.0.1:")] == []


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("board"), "barn") as (started,):
        yield started


@pytest.fixture
def own_node(tmp_path):
    with running(tmp_path, "shed") as (started,):
        yield started


@pytest.fixture
def store_name(node):
    # A node has a limited number of stores. The previous test's is dropped only now, when its page is closed.
    number = next(STORE_NUMBERS)
    if number > 1:
        node.call("DELETE", f"/v1/stores/farm-{number - 1}")
    return node.call("PUT", f"/v1/stores/farm-{number}")["name"]


@pytest.fixture
def store(node, store_name):
    with shoal.sync.connect(node.url, store=store_name, timeout_ms=60_000) as connected:
        yield connected


@pytest.fixture
def farm(store) -> None:
    """Fills the test's store with a week of readings from six sensors."""
    record_farm(store)


@pytest.fixture
def visit(page, node, store_name):
    """Returns a function that opens a named view of the web page for the test's store."""
    return lambda view: page.goto(f"{node.url}/?store={store_name}#/{view}")
