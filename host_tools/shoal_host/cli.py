"""The entry point of `shoal`. It imports the rest lazily, so that Ctrl-C during imports prints no traceback."""

from __future__ import annotations

import gc
import sys


def main() -> None:
    """Run the command line of this process."""
    gc.set_threshold(20_000)  # by default, collections take a tenth of the time of the imports
    try:
        from shoal.system.utf8_mode import use_utf8

        use_utf8()
        from shoal_host.group import main as shoal

        shoal()
    except KeyboardInterrupt:
        sys.exit(130)
    except ModuleNotFoundError as error:
        if error.name not in {"click", "rich", "sqlite_utils"}:
            raise
        sys.exit(
            f"shoal: the package {error.name!r} is missing, which comes with shoal[host]. "
            f"Install it: {sys.executable} -m pip install {error.name}"
        )


if __name__ == "__main__":
    main()
