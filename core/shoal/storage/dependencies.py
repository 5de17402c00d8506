"""A node's external dependencies, which tests can replace."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Protocol

from shoal.base.clock import Clock, SystemClock
from shoal.storage.disk.files import Files, RealFiles
from shoal.storage.disk.workers import ThreadWorker, Worker
from shoal.system.hardware import read_serials


class Workers(Protocol):
    """Creates a node's worker threads. Tests pass a factory whose workers run jobs inline."""

    def __call__(self, name: str, threads: int) -> Worker:
        """Return a worker with the given number of threads."""


class Dependencies:
    """A node's clock, files, threads, randomness and hardware. The defaults are the real ones."""

    def __init__(
        self,
        *,
        clock: Clock | None = None,
        files: Files | None = None,
        workers: Workers | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
        vfs: str | None = None,
        serials: Callable[[], tuple[str, ...]] = read_serials,
    ) -> None:
        self.clock = clock or SystemClock()
        self.files = files or RealFiles()
        self.workers = workers or _threads
        self.entropy = entropy
        self.vfs = vfs
        self.serials = serials


def _threads(name: str, threads: int) -> Worker:
    return ThreadWorker(f"shoal-{name}", asyncio.get_running_loop(), threads=threads)
