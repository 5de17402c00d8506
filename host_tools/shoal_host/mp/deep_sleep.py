"""Finds the places where a microcontroller's application uses `machine.deepsleep`.

That function never returns, so the client cannot send events or look for an update before the chip sleeps.
"""

from __future__ import annotations

import ast
import warnings
from collections.abc import Iterator, Mapping
from typing import Final

_MODULES: Final = frozenset({"machine", "umachine"})
_FUNCTION: Final = "deepsleep"


def deep_sleep_warnings(files: Mapping[str, bytes]) -> list[str]:
    """Return a warning if one of an application's `files`, which are given by name, uses `machine.deepsleep`."""
    places = [place for name, content in files.items() for place in _places(name, content)]
    if not places:
        return []
    return [
        (
            f"the program uses machine.deepsleep ({'; '.join(places)}). The device then sleeps before it has sent its "
            "events or looked for an update, so that only a cable may be able to replace the program. Return the "
            "seconds to sleep from main instead, as in `return 60`"
        )
    ]


def _places(name: str, content: bytes) -> list[str]:
    if not name.endswith((".py", ".mpy")) or _FUNCTION.encode() not in content:
        return []
    try:
        # CPython's warnings about the source do not apply to MicroPython.
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(content)
    except (SyntaxError, ValueError):  # bytecode, or source that only MicroPython accepts
        return [f"probably in {name}"] if b"machine" in content else []
    return [f"{name}, line {line}" for line in sorted(set(_lines(tree)))]


def _lines(tree: ast.Module) -> Iterator[int]:
    """Yield each line that refers to the function, under whatever name it or its module was imported."""
    modules = set(_MODULES)
    functions: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules |= {each.asname for each in node.names if each.asname and each.name in _MODULES}
        elif isinstance(node, ast.ImportFrom) and node.module in _MODULES:
            functions |= {each.asname or _FUNCTION for each in node.names if each.name in {_FUNCTION, "*"}}
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name) if name in functions:
                yield node.lineno
            case ast.Attribute(value=ast.Name(id=module), attr="deepsleep") if module in modules:
                yield node.lineno
