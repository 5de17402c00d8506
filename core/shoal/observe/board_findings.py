"""Rates the board's readings in the body of `GET /v1/health`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from shoal.base.amounts import format_size
from shoal.base.findings import Finding

_LOW_DISK_BYTES: Final = 10**9
"""A disk that is 90% full needs attention only below this much free space, because a large one still has room."""
_UNDER_VOLTAGE_S: Final = 86_400  # a weak supply may dip only once a day, such as during a backup
_DISAGREEMENTS: Final = {
    "order-ahead": (
        "a clock was once ahead, so new events get future timestamps, which keep all events in order",
        "use `clock_time`, which says when an event happened; `shoal cluster time` can correct it",
    ),
    "clock-not-believed": (
        "the node does not trust its clock, so it gives new events a different time than the clock shows",
        "synchronise its clock with a time server (NTP), or run shoal cluster time --now",
    ),
}


def of_board(health: Mapping[str, Any]) -> Iterator[Finding]:
    """Rate the readings. A busy laptop is hot and short of memory, so these two are only notes."""
    if words := _DISAGREEMENTS.get(health.get("clock", {}).get("disagreement")):
        yield Finding("clock", "warning", *words)
    if (ago_s := health.get("under_voltage_ago_s")) is not None and ago_s < _UNDER_VOLTAGE_S:
        what = "the supply voltage was too low within the last day, which can damage the card"
        yield Finding("under-voltage", "warning", what, "use a stronger power supply, or a shorter cable")
    disk = health["disk"]
    if disk["level"] != "ok":
        is_urgent = disk["level"] == "critical" or disk["available_bytes"] < _LOW_DISK_BYTES
        what = (
            f"the disk is {disk['used_ratio']:.0%} full, and {format_size(disk['available_bytes'])} are free"
        )
        remedy = (
            "free some space, or remove old events with `shoal retention set`: a full disk refuses appends"
        )
        yield Finding("disk-low", "warning" if is_urgent else "info", what, remedy).due_to("disk-full")
    if health["memory"]["level"] == "critical":
        what = f"{health['memory']['used_ratio']:.0%} of the memory is in use"
        yield Finding("memory", "info", what, "stop other programs if the node is slow")
    if hot := [each["celsius"] for each in health["temperatures"] if each["level"] == "critical"]:
        what = f"the temperature is {max(hot):.0f} °C"
        yield Finding("temperature", "info", what, "improve the cooling if it stays so high")
