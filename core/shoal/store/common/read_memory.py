"""Lets a task account for the memory of its reads, before the rows are loaded from the database.

The account is attached to the task, because reads reach the database through many layers that have no use for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Protocol


class ReadMemory(Protocol):
    """Grants memory to reads. `max_bytes` and `max_rows` are a read's own limits, or None if they are not known."""

    @property
    def page_bytes(self) -> int | None:
        """The size to which pages may be shortened, or None if they must stay as they were requested."""

    def try_reserve(self, max_bytes: int | None, max_rows: int | None) -> bool:
        """Reserve memory for a read if that is possible without waiting, and return whether it was."""

    async def reserve(self, max_bytes: int | None, max_rows: int | None) -> None:
        """Wait for memory for a read. Raises TooBusy."""

    def finished(self) -> None:
        """Note that the read for which memory was reserved has ended."""


_accounts: Final[dict[object, ReadMemory]] = {}


@contextmanager
def charged_to(memory: ReadMemory) -> Iterator[None]:
    """Charge the reads of the calling task to `memory`. Tasks that it starts are not affected. Do not nest calls."""
    task = asyncio.current_task()
    _accounts[task] = memory
    try:
        yield
    finally:
        del _accounts[task]


def current_account() -> ReadMemory | None:
    """Return the account of the calling task, if it has one."""
    return _accounts.get(asyncio.current_task())
