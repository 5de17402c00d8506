"""Lets a command make its clients compare their addresses first. `shoal.client.members` does the comparing."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

SILENT_URLS: Final = ContextVar[set[str] | None]("silent_urls", default=None)
"""Within `one_cluster`, the addresses that a client has found silent, for which the next one need not wait."""


@contextmanager
def one_cluster() -> Iterator[None]:
    """Make the clients that are created in the block refuse changes if their addresses are of different clusters."""
    token = SILENT_URLS.set(set())
    try:
        yield
    finally:
        SILENT_URLS.reset(token)
