"""What every format is read into."""

from __future__ import annotations

from typing import NamedTuple

from shoal.types import NewEvent


class Record(NamedTuple):
    """An event, and the number of the line on which it begins.

    A record with `is_units` is not stored. Earlier releases stored it, so the ids of later events depend on it.
    `misread` is the event with the wrong time that earlier releases gave it, by which it is recognised.
    """

    line: int
    event: NewEvent
    is_units: bool = False
    misread: NewEvent | None = None
