"""Opens a page in the user's browser."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from subprocess import DEVNULL
from typing import Final

from shoal_host.terminal.output import note

_OPEN: Final = "import sys, webbrowser; sys.exit(not webbrowser.open(sys.argv[1]))"


def open_in_browser(url: str) -> None:
    """Open `url` in a browser, or report the failure. Runs in a thread, because some browsers block until closed."""
    threading.Thread(target=_open, args=(url,), name="browser", daemon=True).start()


def _open(url: str) -> None:
    # Start the browser in its own session, so that it neither writes to the terminal nor receives Ctrl-C. Unset TERM so
    # that `webbrowser` does not choose a text browser.
    environ = {name: value for name, value in os.environ.items() if name not in {"TERM", "SHOAL_TOKEN"}}
    failed = subprocess.call(
        [sys.executable, "-I", "-c", _OPEN, url],
        stdin=DEVNULL,
        stdout=DEVNULL,
        stderr=DEVNULL,
        env=environ,
        start_new_session=True,
    )
    if failed:
        note(f"shoal: no browser could be started here; open {url} yourself")
