"""Makes the process use UTF-8, regardless of the locale."""

from __future__ import annotations

import os
import sys

from shoal.base.portable.streams import use_plain_streams

_VARIABLE = "PYTHONUTF8"


def use_utf8() -> None:
    """Re-execute this process in Python's UTF-8 mode if the locale has another encoding. Call this first.

    Otherwise a non-ASCII path such as `/srv/küche` could fail to open, or refer to a different directory.
    """
    if sys.getfilesystemencoding() == "utf-8" or os.environ.get(_VARIABLE) == "1":
        use_plain_streams()
        return
    os.environ[_VARIABLE] = "1"
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - the same program again
