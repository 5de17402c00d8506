"""How `shoal export` and `shoal import` name streams that were deleted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shoal.store.transfer.export_file import DeletedStreams
from shoal_host.terminal.exits import one_line

SHOWN_NAMES: Final = 100


def deleted_notes(deleted: DeletedStreams, consequence: str) -> list[str]:
    """Return a note for the terminal if there are such streams."""
    if not deleted.names:
        return []
    names = named(deleted.names, deleted.unnamed)
    return [f"these streams were deleted during the export, {consequence}: {names}"]


def named(stream_ids: Sequence[str], unnamed: int = 0) -> str:
    """Return the first names for the terminal, and count the others."""
    shown = stream_ids[:SHOWN_NAMES]
    more = len(stream_ids) - len(shown) + unnamed
    return one_line(", ".join(shown)) + (f" and {more:,} more (see --json)" if more else "")


def deleted_fields(deleted: DeletedStreams) -> dict[str, object]:
    """Return the fields for --json, which are those of the file's end line."""
    fields = {"deleted_streams": deleted.names, "more_deleted_streams": deleted.unnamed}
    return {name: value for name, value in fields.items() if value}
