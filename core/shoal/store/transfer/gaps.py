"""Finds the streams that would look whole in a store, although later events were not selected or are lost."""

from __future__ import annotations

from typing import Final

from shoal.store.transfer.export_file import Reader
from shoal.store.transfer.stream_records import LastVersions
from shoal.types import Event

_ADVICE: Final = (
    "so it would look whole, and its aggregate would be wrong. Export whole streams, or pass --no-snapshot to import "
    "the events anyway"
)


def gaps_in(reader: Reader, most_streams: int) -> dict[str, str]:
    """Read a whole file, and map up to `most_streams` such streams to the reason for refusing them. Blocks."""
    found: dict[str, str] = {}
    versions = LastVersions()
    for item in reader:
        if isinstance(item, Event) and len(found) < most_streams:
            last = versions.swap(item.stream_id, item.version)
            if item.lost:
                found.setdefault(item.stream_id, f"line {reader.line}: {why_not_lost(item)}")
            elif last is not None and item.version != last + 1:
                reason = f"line {reader.line}: the file lacks its events between versions {last} and {item.version}"
                found.setdefault(item.stream_id, f"{reason}, {_ADVICE}")
    for stream_id in reader.cut_short:
        if len(found) < most_streams:
            found.setdefault(stream_id, f"the selection has left out its last events, {_ADVICE}")
    return found


def why_not_lost(placeholder: Event) -> str:
    """Return why a stream with `placeholder` is refused, and what to do."""
    return (
        f"version {placeholder.version} is a placeholder for a lost event, which an import cannot store. Use `shoal "
        "backup` and `shoal restore` to keep the gap, or pass --no-snapshot to import the events anyway: placeholders "
        "then become ordinary events, and aggregates ignore the gap"
    )
