"""Finds the devices' latest failures through the index of event types. Each report is read once."""

# A *report* is an event about a failure, such as `device.crashed`, in the stream `device-NAME` or `$device-NAME`. The
# keys of `WORDS` are the types of these events. Each is kept as a `Failure`, which sorts by its position.

from __future__ import annotations

import asyncio
from collections.abc import Collection

from shoal.features.devices.failures import WORDS, Failure, failure_of
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.store.common.pages import following
from shoal.store.local import LocalStore
from shoal.types import Direction, EventFilter, EventsPage

PAGE = 500
_KEPT = 2
"""Two reports of a type tell a single crash from repeated ones."""


class StoredFailures:
    """The last reports of each registered device and type."""

    def __init__(self, store: LocalStore) -> None:
        self.store = store
        self._lock = asyncio.Lock()
        self.devices: dict[str, dict[str, list[Failure]]] = {}
        self._deletes = store.deletes
        # The reports after the position `_after` and those before `_before` are still unread.
        self._after = 0
        self._before: int | None = None

    def of(self, device: str) -> list[list[Failure]]:
        """Return what `update` has found of each type. Both the types and their reports begin with the newest."""
        return sorted(filter(None, self.devices.get(device, {}).values()), reverse=True)

    async def update(self, devices: Collection[str]) -> None:
        """Read the new reports, and then ever older ones. The next call continues one that was cancelled."""
        async with self._lock:
            head = self.store.head
            # The reports of unknown devices were skipped, so a new device makes the backward search begin again.
            if any(name not in self.devices for name in devices):
                self._after = head
                self._before = head + 1
            self.devices = {name: self.devices.get(name, {}) for name in devices}
            # This counter rises whenever the store removes events, among which may be reports that are kept here.
            if (deletes := self.store.deletes) != self._deletes:
                await self._forget_removed()
                self._deletes = deletes
            while devices and self._after < head:
                self._after = (await self._read(self._after, "forward")).next
            while devices and self._before:
                self._before = following(await self._read(self._before, "backward"), "backward")

    async def _read(self, start: int, direction: Direction) -> EventsPage:
        selection = EventFilter(types=(*WORDS,), system=True)
        count = min(PAGE, self.store.limits.page_events)
        page = await self.store.streams.read_events(selection, start, count, direction, consistency="local")
        for event in page.events:
            prefix, _, name = event.stream_id.removeprefix(SYSTEM_PREFIX).partition("-")
            if prefix == "device" and name in self.devices and not event.lost:
                kept = self.devices[name].setdefault(event.event_type, [])
                if len(kept) < _KEPT or event.position > kept[-1].position:
                    kept[:] = sorted({*kept, failure_of(event)}, reverse=True)[:_KEPT]
        return page

    async def _forget_removed(self) -> None:
        # A stream loses its oldest events first, so no older report can take the place of a removed one.
        kinds = [kept for name in self.devices for kept in self.of(name)]
        events = await self.store.streams.events_with_ids([each.event_id for kept in kinds for each in kept])
        positions = {event.position for event in events}
        for kept in kinds:
            kept[:] = [each for each in kept if each.position in positions]
