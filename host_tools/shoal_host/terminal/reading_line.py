"""Formats a board's system measurements as one short line."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Any

from shoal.base.amounts import format_size
from shoal.types import Event
from shoal_host.terminal.output import local_time


def reading_line(event: Event) -> str:
    """Format a `board_measured` event as one line, omitting any missing fields."""
    data = event.data if isinstance(event.data, dict) else {}
    parts = (
        local_time(event.clock_us)[11:19],
        f"#{event.version}",
        _with(data, "cpu_percent", "cpu {:.0f} %"),
        _with(data, "load_1m", "load {:.2f}"),
        _with(data, "memory_used_percent", "memory {:.0f} %"),
        _disk(data.get("disks")),
        _network(data),
        _temperature(data.get("temperatures_celsius")),
        _with(data, "processes", "{} processes"),
    )
    return "  ".join(part for part in parts if part)


def _with(data: Mapping[str, Any], key: str, form: str) -> str:
    value = data.get(key)
    return form.format(value) if isinstance(value, int | float) else ""


def _disk(disks: Any) -> str:
    """Describe the fullest disk."""
    if not isinstance(disks, dict) or not disks:
        return ""
    mount, space = max(disks.items(), key=lambda entry: float(entry[1]["used_percent"]))
    return f"disk {mount} {ceil(space['used_percent'])} %"  # round up, as df does


def _network(data: Mapping[str, Any]) -> str:
    received, sent = (data.get(f"network_{way}_bytes") for way in ("received", "sent"))
    if not (isinstance(received, dict) and isinstance(sent, dict)):
        return ""
    return f"net in {format_size(received['$sum'])} out {format_size(sent['$sum'])}"


def _temperature(chips: Any) -> str:
    return f"{max(chips.values()):.0f} °C" if isinstance(chips, dict) and chips else ""
