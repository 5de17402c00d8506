"""The ways in which a time zone is written after a time: as an offset from UTC, or as an abbreviation."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Final

UNIVERSAL: Final = {"Z", "UT", "UTC", "GMT"}
ZONE_HOURS: Final[dict[str, tuple[float, ...]]] = {
    "WET": (0,),
    "WEST": (1,),
    "CET": (1,),
    "CEST": (2,),
    "MEZ": (1,),
    "MESZ": (2,),
    "EET": (2,),
    "EEST": (3,),
    "MSK": (3,),
    "SAST": (2,),
    "HKT": (8,),
    "JST": (9,),
    "KST": (9,),
    "AWST": (8,),
    "ACST": (9.5,),
    "ACDT": (10.5,),
    "AEST": (10,),
    "AEDT": (11,),
    "NZST": (12,),
    "NZDT": (13,),
    "EST": (-5,),
    "EDT": (-4,),
    "MST": (-7,),
    "MDT": (-6,),
    "PDT": (-7,),
    "AKST": (-9,),
    "AKDT": (-8,),
    "HST": (-10,),
    "CST": (-6, -5, 8),
    "CDT": (-5, -4),
    "PST": (-8, 8),
    "AST": (-4, 3),
    "BST": (1, 6),
    "IST": (1, 2, 5.5),
}
"""Maps common time zone abbreviations to their possible UTC offsets, in hours."""
OFFSET: Final = r"(?P<sign>[+-])(?P<hours>2[0-3]|[01]?\d)(?::?(?P<minutes>[0-5]\d))?(?![\d:]|\.\d)"
# This matches an offset such as `+01:00`, `GMT+1` or `+0100 (CET)`, or else an abbreviation alone, in the group `name`.
ZONE: Final = re.compile(
    rf"\s*\(?(?:(?:UTC|GMT)? ?{OFFSET}(?: \(?[A-Z]{{3,5}}\b)?|(?<![A-Z])(?P<name>[A-Z]{{1,5}})\b)\)?",
    re.ASCII | re.IGNORECASE,
)


def offset_of(named: re.Match[str]) -> timedelta:
    """Return the offset in a match of `OFFSET` or `ZONE`, or zero if the match has none."""
    offset = timedelta(hours=int(named["hours"] or 0), minutes=int(named["minutes"] or 0))
    return -offset if named["sign"] == "-" else offset


def fixed_offset(text: str) -> timedelta | None:
    """Return the offset that a zone such as `+0100`, `GMT+1` or `CET` means, or None if it is unknown or ambiguous."""
    named = ZONE.fullmatch(text)
    if named is None:
        return None
    name = (named["name"] or "").upper()
    if not name or name in UNIVERSAL:
        return offset_of(named)
    hours = ZONE_HOURS.get(name, ())
    return timedelta(hours=hours[0]) if len(hours) == 1 else None
