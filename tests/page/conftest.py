"""A real Chromium, and a real board on which each test has a store of its own."""

from __future__ import annotations

import shutil
from itertools import count

import pytest
from playwright.sync_api import expect, sync_playwright

import shoal.sync
from tests.support.processes.shoald import running

STORE_NUMBERS = count(1)

expect.set_options(timeout=20_000)


@pytest.fixture(scope="session", autouse=True)
def nothing_blocks_the_loop() -> None:
    """Switches that check off: Playwright's blocking API marks a loop as running in the test's thread."""


@pytest.fixture(scope="session")
def browser():
    program = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
    assert program, "these tests need Chromium (Debian: apt install chromium)"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program)


@pytest.fixture
def expected_errors() -> list[str]:
    """A test adds parts of the console errors that it provokes. Chromium logs each request that fails."""
    return []


@pytest.fixture
def page(browser, expected_errors):
    """A tab in a zone with an odd offset. Console errors, exceptions and requests to other hosts fail the test."""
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
def board(tmp_path_factory):
    with running(tmp_path_factory.mktemp("board"), "barn") as (started,):
        yield started


@pytest.fixture
def own_board(tmp_path):
    with running(tmp_path, "shed") as (started,):
        yield started


@pytest.fixture
def store_name(board) -> str:
    return board.call("PUT", f"/v1/stores/farm-{next(STORE_NUMBERS)}")["name"]


@pytest.fixture
def store(board, store_name):
    with shoal.sync.connect(board.url, store=store_name, timeout_ms=60_000) as connected:
        yield connected


@pytest.fixture
def visit(page, board, store_name):
    """Opens a view of the test's store."""
    return lambda view: page.goto(f"{board.url}/?store={store_name}#/{view}")
