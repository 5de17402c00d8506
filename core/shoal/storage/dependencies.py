"""A node's external dependencies, which tests can replace."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

from shoal.base.clock import Clock, SystemClock
from shoal.base.installation import Installation, this_installation
from shoal.storage.disk.files import Files, RealFiles
from shoal.storage.disk.workers import ThreadWorker, Worker
from shoal.system.hardware import read_serials


class Dependencies:
    """A node's clock, files, threads, randomness, hardware and installation. The defaults are the real ones.

    `workers` takes a name and a number of threads, and returns a new worker.
    """

    def __init__(
        self,
        *,
        clock: Clock | None = None,
        files: Files | None = None,
        workers: Callable[[str, int], Worker] | None = None,
        entropy: Callable[[int], bytes] = os.urandom,
        vfs: str | None = None,
        serials: Callable[[], tuple[str, ...]] = read_serials,
        installation: Installation | None = None,
    ) -> None:
        self.clock = clock or SystemClock()
        self.files = files or RealFiles()
        self.workers = workers or _threads
        self.entropy = entropy
        self.vfs = vfs
        self.serials = serials
        self.installation = installation or this_installation()


def _threads(name: str, threads: int) -> Worker:
    return ThreadWorker(f"shoal-{name}", asyncio.get_running_loop(), threads=threads)
