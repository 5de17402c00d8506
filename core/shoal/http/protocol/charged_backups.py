"""Charges the making of backups to the memory budget."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from shoal.http.protocol.budget import Share
from shoal.http.protocol.context import BackupSource, Context

_COPIES: Final = 6
"""How many copies of an event exist while it is read, encoded, compressed and framed."""


class ChargedBackups:
    """A `BackupSource` that waits for memory before it makes each part.

    A finished part is not charged. There is one backup at a time, and a slow receiver must not be cut off.
    """

    def __init__(self, source: BackupSource, context: Context) -> None:
        self._source = source
        self._context = context

    async def parts(self, since: str | None) -> AsyncGenerator[bytes, None]:
        """Yield the parts of a backup file."""
        share = Share(self._context.budget)
        async with aclosing(self._source.parts(since)) as parts:
            while True:
                try:
                    await share.grow(_COPIES * self._context.limits.event_bytes, patient=True)
                    part = await anext(parts, None)
                finally:
                    share.keep(0)
                if part is None:
                    return
                yield part
