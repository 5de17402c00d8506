"""Remembers that a target stored events differently than a user would expect, such as under another field name."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Final

from shoal.base.clock import Clock
from shoal.features.connectors.connector import Activity

MAX_WARNINGS: Final = 8
SHOWN_DAYS: Final = 30
_DAY_US: Final = 86_400_000_000
_MORE: Final = "there are more warnings like these, which are not listed"

_log = logging.getLogger("shoal.connectors")


class TargetWarnings:
    """The warnings of one output. Each is logged when it is new, and shown until `SHOWN_DAYS` after it last applied.

    `days` maps each text to the day on which it last applied, counted from 1970. The output saves it with its state.
    Days are coarse enough that a warning about every batch causes only one write a day.
    """

    def __init__(self, days: Mapping[str, int], activity: Activity, clock: Clock) -> None:
        self.days = dict(days)
        self._activity = activity
        self._clock = clock

    def add(self, text: str) -> None:
        """Record that `text` applies today."""
        text = self._activity.safe(text)
        days = self._recent()
        if text not in days and len(days.keys() - {_MORE}) >= MAX_WARNINGS:
            text = _MORE
        if text not in days:
            _log.warning("%s: %s", self._activity.label, text)
        self.days = days | {text: self._today()}

    def forget(self, beginning: str) -> None:
        """Drop the warnings that begin with this text."""
        self.days = {text: day for text, day in self.days.items() if not text.startswith(beginning)}

    def shown(self) -> list[str]:
        """Return the warnings for the output's status."""
        return list(self._recent())

    def _recent(self) -> dict[str, int]:
        return {text: day for text, day in self.days.items() if self._today() - day <= SHOWN_DAYS}

    def _today(self) -> int:
        return self._clock.wall().epoch_us // _DAY_US
