"""Runs one function as a benchmark job: `python -m shoal_host.bench.job MODULE FUNCTION ARGUMENTS`.

ARGUMENTS is a JSON array. Each job has its own process, so that it inherits no heap, threads or caches.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import sys

import msgspec


def main(arguments: list[str]) -> None:
    """Call the function that `arguments` names, await it if necessary, and print its result as JSON."""
    module, name, text = arguments
    function = getattr(importlib.import_module(module), name)
    result = function(*msgspec.json.decode(text))
    if inspect.iscoroutine(result):
        result = asyncio.run(result)
    sys.stdout.write(msgspec.json.encode(result).decode() + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
