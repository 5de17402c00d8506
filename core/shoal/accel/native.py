"""Finds the native libraries, and imports each when it is first used."""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from functools import cache
from types import ModuleType
from typing import Final, Literal

Implementation = Literal["native", "python"]

PURE_VARIABLE: Final = "SHOAL_PURE"
EXTENSION: Final = "shoal_native"
INTERFACE: Final = 1  # the same number is in core/native/module.c
ZSTD: Final = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"
# Maps each module of `shoal.accel` to the library that provides its native implementation.
LIBRARIES: Final = {
    "crypto": "cryptography",
    "archive": "lz4",
    "hash": "xxhash",
    "aggregate": EXTENSION,
    "filter": EXTENSION,
    "graph": EXTENSION,
}

_PURE: Final = os.environ.get(PURE_VARIABLE, "").lower() not in {"", "0", "false", "no", "off"}
_imported: dict[str, ModuleType | None] = {}


def load(module: str) -> ModuleType | None:
    """Return the native `module`, or None if it cannot be imported or SHOAL_PURE is set."""
    return None if _PURE else optional(module)


def optional(module: str) -> ModuleType | None:
    """Import and return `module`, or None if the import fails. Unlike `load`, this ignores SHOAL_PURE."""
    if module not in _imported:
        try:
            found = importlib.import_module(module)
        except ImportError:
            found = None
        # An extension that was built for another release of shoal could give different results.
        stale = module == EXTENSION and getattr(found, "INTERFACE", None) != INTERFACE
        _imported[module] = None if stale else found
    return _imported[module]


def name(native: bool) -> Implementation:  # noqa: FBT001 - the only argument
    """Return the label of an implementation: "native" or "python"."""
    return "native" if native else "python"


def implementations() -> dict[str, Implementation]:
    """Report for each module of `shoal.accel` whether it uses native code or pure Python.

    Large native libraries are not imported for this. One counts as usable if it is installed and no import of it has
    failed.
    """
    load(EXTENSION)  # a cheap import, which fails if the extension is for another Python version
    return {module: name(_usable(library)) for module, library in LIBRARIES.items()}


def _usable(library: str) -> bool:
    failed = any(found is None and module.split(".")[0] == library for module, found in [*_imported.items()])
    return not _PURE and not failed and _installed(library)


@cache
def _installed(library: str) -> bool:
    return importlib.util.find_spec(library) is not None
