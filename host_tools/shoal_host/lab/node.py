"""A lab node: `shoald` with a faulty disk. It dials its peers through proxies, or runs in a network namespace.

    python -m shoal_host.lab.node --faults FILE [--dial HOST:PORT=HOST:PORT ...] [--namespace NAME] -- SHOALD_OPTIONS

The node gets SIGKILL when the lab exits, because a paused node could not handle SIGTERM.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from shoal.__main__ import parser, read_config
from shoal.base.address import split_address
from shoal.errors import ConfigError
from shoal.node.node import Dependencies
from shoal.server import shoald
from shoal_host.lab.faulty_files import FaultFile, FaultyFiles

_CLONE_NEWNET: Final = 0x40000000
_PR_SET_PDEATHSIG: Final = 1
NAMESPACES: Final = Path("/run/netns")

Address = tuple[str, int]


class RedirectingLoop(asyncio.SelectorEventLoop):
    """An event loop that redirects outgoing connections according to the address map `redirects`."""

    def __init__(self, redirects: Mapping[Address, Address]) -> None:
        super().__init__()
        self._redirects = redirects

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        """Open a connection as asyncio does, but to the replacement address if `redirects` has one."""
        if (host, port) in self._redirects:
            if options.get("ssl") and options.get("server_hostname") is None:
                options["server_hostname"] = host
            host, port = self._redirects[host, port]
        return await super().create_connection(protocol_factory, host, port, **options)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the node and return its exit code."""
    own = _parser().parse_args(arguments)
    _end_with_parent()
    if own.namespace:
        enter_namespace(own.namespace)
    try:
        config = read_config(vars(parser().parse_args(own.shoald)), os.environ)
    except ConfigError as error:
        sys.stderr.write(f"shoald: {error}\n")
        return shoald.EXIT_USAGE
    dependencies = Dependencies(files=FaultyFiles(FaultFile(own.faults)))
    loop_factory = partial(RedirectingLoop, dict(own.dial)) if own.dial else None
    return shoald.run(config, dependencies=dependencies, loop_factory=loop_factory)


def parse_redirect(text: str) -> tuple[Address, Address]:
    """Parse a redirection written as `HOST:PORT=HOST:PORT`. Raises ValueError."""
    original, _, replacement = text.partition("=")
    return split_address(original), split_address(replacement)


def enter_namespace(name: str) -> None:
    """Move this process, and the threads that it starts later, into a network namespace. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    with (NAMESPACES / name).open("rb") as file:
        if libc.setns(file.fileno(), _CLONE_NEWNET) != 0:
            number = ctypes.get_errno()
            raise OSError(number, f"{os.strerror(number)}: network namespace {name}")


def _end_with_parent() -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def _parser() -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(prog="shoal_host.lab.node", allow_abbrev=False)
    result.add_argument("--faults", type=Path, required=True)
    result.add_argument("--dial", type=parse_redirect, action="append", default=[])
    result.add_argument("--namespace")
    result.add_argument("shoald", nargs="*")
    return result


if __name__ == "__main__":
    sys.exit(main())
