"""Sends events with `occurred_at`, and omits it for a store that does not accept it yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from shoal.base.clock import Clock
from shoal.errors import InvalidRequest
from shoal.types import NewEvent

if TYPE_CHECKING:
    from shoal_device.monitor import Sink

ASK_AGAIN_MS: Final = 3_600_000
"""A store refuses `occurred_at` until its update is confirmed: that is tried again after this time."""


class OwnTimes:
    """Wraps a sink. A batch once sent without times is retried without them, so that the store recognises it."""

    def __init__(self, sink: Sink, clock: Clock) -> None:
        self._sink = sink
        self._clock = clock
        self._without_until_ms: int | None = None
        self._sent_without: str | None = None

    async def append(self, stream_id: str, expected_version: int, events: Sequence[NewEvent]) -> int:
        """Append through the wrapped sink."""
        first, now_ms = events[0].event_id, self._clock.monotonic_ms()
        refuses = self._without_until_ms is not None and now_ms < self._without_until_ms
        if not refuses and first != self._sent_without:
            try:
                return await self._sink.append(stream_id, expected_version, events)
            except InvalidRequest as error:
                if not (error.pointer or "").endswith("occurred_at"):
                    raise
                self._without_until_ms = now_ms + ASK_AGAIN_MS
        self._sent_without = first
        plain = [msgspec.structs.replace(event, occurred_at=None) for event in events]
        return await self._sink.append(stream_id, expected_version, plain)
