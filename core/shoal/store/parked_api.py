"""The calls about parked events, which are part of shoal.store.api.Subscriptions."""

from __future__ import annotations

import builtins
from typing import Protocol

from shoal.types import DEFAULT_COUNT, ParkedEvent, ParkedPage


class Parking(Protocol):
    """Lists, replays and skips the events that a subscription has parked."""

    async def parked(
        self, name: str, after: int = 0, count: int | None = DEFAULT_COUNT
    ) -> builtins.list[ParkedEvent]:
        """Parked events after position `after`, in the order of their positions. `count` is as in `read`."""

    async def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        """Read like `parked`, and also return where to continue."""

    async def replay_parked(self, name: str, limit: int | None = None, *, position: int | None = None) -> int:
        """Deliver parked events again: all, the first `limit`, or the one at `position`. Returns their number.

        The checkpoint stays. In an ordered subscription, raises InvalidRequest if the event at `position` would
        overtake a parked event of its stream.
        """

    async def skip_parked(self, name: str, *, position: int | None = None) -> int:
        """Settle all parked events, or the one at `position`, without delivering them. Returns their number.

        Events that are being delivered again (`replaying`) are left to their consumers.
        """
