"""Tests `shoal up --open` on a machine without a graphical browser."""

from __future__ import annotations

import os
import queue
from pathlib import Path

import pytest

from shoal_host.terminal import browser


def test_a_text_browser_is_not_started_and_the_url_is_printed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lynx").symlink_to("/bin/true")
    messages: queue.Queue[str] = queue.Queue()
    monkeypatch.setattr(os, "environ", {"PATH": str(tmp_path), "TERM": "xterm"})
    monkeypatch.setattr(browser, "note", messages.put)
    browser.open_in_browser("about:blank")
    assert messages.get(timeout=20) == "shoal: no browser could be started here; open about:blank yourself"
