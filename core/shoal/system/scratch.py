"""Places large temporary files that have no output to lie beside, because /tmp may be a small disk in memory."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import gettempdir


def scratch_directory() -> Path:
    """Return the directory for large temporary files. SQLite chooses the same one for its own."""
    choices = (os.environ.get("SQLITE_TMPDIR"), os.environ.get("TMPDIR"), "/var/tmp")  # noqa: S108 - for `tempfile`
    usable = (each for each in choices if each and os.access(each, os.W_OK | os.X_OK))
    return Path(next(usable, None) or gettempdir())


def scratch_error(reason: object) -> OSError:
    """Return the error for a file in `scratch_directory` that cannot be written."""
    return OSError(
        f"a temporary file in {scratch_directory()} cannot be written ({reason}): free some space there, or set "
        "TMPDIR to another directory"
    )
