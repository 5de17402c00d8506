"""Verifies the databases of a running node on a separate thread, while appends continue."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from functools import partial

from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import run_job
from shoal.storage.engine.engine import Engine
from shoal.storage.verify import Verification, verify_file


async def verify_stores(
    names: Sequence[str], engine: Engine, means: Dependencies, progress: Callable[[str, int], None]
) -> Verification:
    """Verify what is committed in these stores. An error that `progress` raises ends the verification.

    If the caller is cancelled, the thread stops at its next report of progress.
    """
    found = Verification()
    abandoned = threading.Event()

    def report(what: str, count: int) -> None:
        if abandoned.is_set():
            raise asyncio.CancelledError
        progress(what, count)

    worker = means.workers("verify", 1)
    try:
        for name in names:
            created_index = engine.created.get(name, 0)
            part, path = Verification(), engine.file_of(name, created_index)
            look = partial(verify_file, progress=report, vfs=means.vfs, running=True)
            await run_job(worker, partial(look, path, name, part))
            if engine.created.get(name) == created_index:  # else it was dropped meanwhile
                found.take_in(part)
    finally:
        abandoned.set()
        await asyncio.to_thread(worker.close)
    return found
