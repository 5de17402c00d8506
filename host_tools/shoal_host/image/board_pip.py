"""A script that runs pip with a board's environment markers.

The first argument is the board's Python version, and the rest are passed to pip.

pip's options --platform and --python-version only select wheels. pip still evaluates a marker such as `sys_platform ==
"linux"` for the machine that it runs on, and has no option to change that.
"""

from __future__ import annotations

import importlib
import runpy
import sys
from collections.abc import Mapping
from typing import Any


def main() -> None:
    """Run pip, and exit with its exit code."""
    python = sys.argv.pop(1)
    board = {
        "implementation_name": "cpython",
        "implementation_version": f"{python}.0",
        "os_name": "posix",
        "platform_machine": "aarch64",
        "platform_python_implementation": "CPython",
        "platform_system": "Linux",
        "python_full_version": f"{python}.0",
        "python_version": python,
        "sys_platform": "linux",
    }
    marker = importlib.import_module("pip._vendor.packaging.markers").Marker
    evaluate = marker.evaluate

    def evaluate_for_board(
        self: object, environment: Mapping[str, str] | None = None, *more: Any, **named: Any
    ) -> Any:
        return evaluate(self, {**(environment or {}), **board}, *more, **named)

    marker.evaluate = evaluate_for_board
    runpy.run_module("pip", run_name="__main__")


if __name__ == "__main__":
    main()
