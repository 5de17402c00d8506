"""Finds time zones by the names that users give."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Final

from shoal.errors import InvalidRequest

_NAME: Final = re.compile(r"[A-Za-z][\w+-]{0,31}(/[A-Za-z][\w+-]{0,31}){0,3}", re.ASCII)
"""`ZoneInfo` uses a name as a path, and as the name of a package to import."""


def parse_zone(name: str, pointer: str) -> tzinfo:
    """Return the zone for a name such as Europe/Berlin, UTC or +01:00. May read a file. Raises InvalidRequest."""
    from zoneinfo import ZoneInfo  # late, because it takes memory, and many nodes never need a zone

    if name == "UTC":
        return UTC
    with suppress(LookupError, ValueError, OSError):
        if _NAME.fullmatch(name):
            return ZoneInfo(name)
        if name[0] in "+-" and (fixed := datetime.strptime(name, "%z").tzinfo):
            return fixed
    raise InvalidRequest(
        f"the time zone {name!r:.80} is not known: use a name such as Europe/Berlin, which needs the "
        "package tzdata, or an offset such as +01:00",
        pointer=pointer,
    )
