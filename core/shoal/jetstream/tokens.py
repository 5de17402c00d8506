"""Finds out how much of the log a node must apply before it trusts its access tokens."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

from shoal.errors import DiskFull, Unavailable
from shoal.jetstream.driver import JetStreamDriver
from shoal.security.token_record import load_record


async def latest_index(driver: JetStreamDriver, data_dir: Path, is_last_resort: Callable[[], bool]) -> int:
    """Return an index that includes every revocation, also while nothing can be appended. Raises Unavailable.

    `is_last_resort` says whether NATS has lost the rest of the log, so that this node's cache is the best there is.
    """
    if is_last_resort():
        record = await asyncio.to_thread(load_record, data_dir)
        # A new node may have read only the part of the log before the first token was created.
        if record is None or not record.shared:
            raise Unavailable("this node has never read the log to its end")
        return driver.commit_index
    try:
        return await driver.read_index(confirmed=True)
    except DiskFull:
        return await driver.read_to_end()
