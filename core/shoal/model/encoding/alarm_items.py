"""Tells the alarms in a store's collection of alarms from the item that has the default targets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Generic, NamedTuple, TypeVar

T = TypeVar("T")

_DEFAULT_TARGETS: Final = ""
"""The default targets are stored under this name, which no alarm can have."""


class AlarmItems(NamedTuple, Generic[T]):
    """The items of the collection. `default_targets` is None if there are none."""

    alarms: Mapping[str, T]
    default_targets: T | None

    def by_stored_name(self) -> dict[str, T | None]:
        """Return the items as the collection has them. None removes an item when it is written."""
        return {**self.alarms, _DEFAULT_TARGETS: self.default_targets}


def alarm_items(stored: Mapping[str, T]) -> AlarmItems[T]:
    """Sort the items that were read from the collection."""
    alarms = dict(stored)
    default_targets = alarms.pop(_DEFAULT_TARGETS, None)
    return AlarmItems(alarms, default_targets)
