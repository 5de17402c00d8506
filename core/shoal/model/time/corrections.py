"""Corrections for the timestamps of events that were recorded while a clock was wrong.

Stored events stay unchanged. Every read checks all corrections, so their number is limited.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.rows import CLOCK_US, POSITION

CORRECTIONS_MAX: Final = 64
SHIFT_US_MAX: Final = 100 * 366 * 86_400_000_000


class Correction(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The events at positions `first` to `last` happened `shift_us` microseconds later than their recorded time."""

    id: str
    first: int
    last: int
    shift_us: int


Corrections = tuple[Correction, ...]


def with_correction(known: Corrections, new: Correction, head: int) -> Corrections:
    """Add the time correction `new` to `known` if it is missing, and return the result. Raises InvalidRequest."""
    if new in known:
        return known
    if any(each.id == new.id for each in known):
        raise InvalidRequest(f"a different correction already has the id {new.id!r}", pointer="/id")
    if not 1 <= new.first <= new.last <= head:
        raise InvalidRequest(
            f"positions {new.first} to {new.last} are not a valid range of events: the last event is at {head}",
            pointer="/from_position",
        )
    if not 0 < abs(new.shift_us) <= SHIFT_US_MAX:
        raise InvalidRequest("the shift must be nonzero and at most 100 years", pointer="/shift_us")
    if len(known) >= CORRECTIONS_MAX:
        raise InvalidRequest(
            f"a store can have at most {CORRECTIONS_MAX} corrections: undo one that is not needed",
            limit=CORRECTIONS_MAX,
        )
    return (*known, new)


def without_correction(known: Corrections, correction_id: str) -> Corrections:
    """Return `known` without the correction `correction_id`. An unknown id is ignored."""
    return tuple(each for each in known if each.id != correction_id)


def shift_us_at(corrections: Corrections, position: int) -> int:
    """Return the total time correction for the event at `position`. Overlapping corrections are summed."""
    return sum(each.shift_us for each in corrections if each.first <= position <= each.last)


def corrected_rows(
    rows: Iterable[tuple[Any, ...]], before: Corrections, after: Corrections
) -> list[tuple[Any, ...]]:
    """Return `rows` with the corrections `before` undone and the corrections `after` applied."""
    shifts = ((row, shift_us_at(after, row[POSITION]) - shift_us_at(before, row[POSITION])) for row in rows)
    return [
        (*row[:CLOCK_US], row[CLOCK_US] + shift_us, *row[CLOCK_US + 1 :]) if shift_us else row
        for row, shift_us in shifts
    ]


_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(Corrections).decode


def encode_corrections(corrections: Corrections) -> str:
    """The corrections as JSON, which SQLite can read too: `[[id, first, last, shift_us], ...]`."""
    return _encode(corrections).decode()


def decode_corrections(text: str | None) -> Corrections:
    """Decode the text produced by `encode_corrections`. None gives an empty tuple."""
    return () if text is None else _decode(text)
