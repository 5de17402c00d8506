"""Rows of events for tests of the pure roll-up functions."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import cbor2

from shoal.model.rows import Row
from shoal.model.series.roll_ups import RollUp
from shoal.model.series.roll_ups_merge import merge
from shoal.types import CBOR

HOUR_US = 3_600_000_000


def event(position: int, time_us: int, data: Any, event_type: str = "Reading", *, cbor: bool = False) -> Row:
    """Return an event of the stream `air` that its sender dated `time_us`."""
    payload = (cbor2.dumps(data), CBOR) if cbor else (json.dumps(data).encode(), None)
    return ("air", position, position, b"", event_type, 0, *payload, None, None, None, 0, time_us)


def rolled_up(*steps: Sequence[Row], interval_us: int = HOUR_US) -> tuple[list[RollUp], set[str]]:
    """Merge the events step by step. Return the rows in time order, and all that was reported as left out."""
    rows: dict[int, RollUp] = {}
    left_out: set[str] = set()
    for step in steps:
        merged = merge(rows.values(), step, interval_us)
        rows.update((row.start_us, row) for row in merged.rows)
        left_out.update(merged.left_out)
    return sorted(rows.values()), left_out
