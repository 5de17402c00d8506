"""The row format of a recorded event: a plain tuple as SQLite returns it, for speed. Read a field as `row[VERSION]`."""

from __future__ import annotations

from typing import Final

_Text = str | None
_Bytes = bytes | None
Row = tuple[str, int, int, bytes | str, str, int, bytes, _Text, _Bytes, _Text, _Bytes, int, int | None]
"""The fields of `shoal.types.Event` in order, followed by the timestamps `CLOCK_US` and `OCCURRED_US`."""

STREAM_ID: Final = 0
VERSION: Final = 1
POSITION: Final = 2
EVENT_ID: Final = 3
EVENT_TYPE: Final = 4
EPOCH_US: Final = 5
DATA: Final = 6
CONTENT_TYPE: Final = 7
METADATA: Final = 8
METADATA_TYPE: Final = 9
TAGS: Final = 10
CLOCK_US: Final = 11
"""The index, within a row, of the event's time according to the nodes' clocks."""
OCCURRED_US: Final = 12
"""The index of the row field that holds the timestamp supplied by the event's sender, or None.

If the sender supplied a timestamp, users see it instead of the `CLOCK_US` field.
"""
