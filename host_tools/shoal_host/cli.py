"""The entry point of `shoal`. Imports happen inside `main`, so that Ctrl-C during them prints no traceback."""

from __future__ import annotations

import atexit
import gc
import os
import sys


def main() -> None:
    """Run the command line of this process."""
    gc.set_threshold(20_000)  # at the default threshold, garbage collection takes 10% of the import time
    atexit.register(gc.freeze)  # the process ends anyway, so Python need not search it for garbage
    try:
        from shoal.system.utf8_mode import use_utf8

        use_utf8()
        _replace_closed_files()
        from shoal_host.group import main as shoal

        # On Windows, Click would replace a stream pattern with file names, and %NAME% in data even within quotes.
        shoal(windows_expand_args=False)
    except KeyboardInterrupt:
        sys.exit(130)
    except ModuleNotFoundError as error:
        if error.name not in {"click", "markdown_it", "rich", "sqlite_utils"}:
            raise
        from shoal.base.extras import install_command

        sys.exit(f"shoal: the package {error.name!r} is missing. Run: {install_command('host')}")


def _replace_closed_files() -> None:
    """Use /dev/null in place of a closed stdin, stdout or stderr, which Python sets to None."""
    from shoal.system.safe_output import open_standard_files, print_line

    open_standard_files()
    if sys.stdout is None:
        print_line("shoal: stdout is closed, so the output is discarded: redirect it to a file to keep it")
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, errors="replace"))  # noqa: PTH123, SIM115 - open until exit


if __name__ == "__main__":
    main()
