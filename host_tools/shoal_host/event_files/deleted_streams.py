"""How `shoal export` and `shoal import` name the streams that were deleted during an export."""

from __future__ import annotations

from typing import Final

from shoal.store.transfer.export_file import DeletedStreams
from shoal_host.terminal.exits import one_line

SHOWN_NAMES: Final = 100


def deleted_notes(deleted: DeletedStreams, consequence: str) -> list[str]:
    """Return a note for the terminal if there are such streams."""
    if not deleted.names:
        return []
    shown = deleted.names[:SHOWN_NAMES]
    more = len(deleted.names) - len(shown) + deleted.unnamed
    names = ", ".join(shown) + (f" and {more:,} more (see --json)" if more else "")
    return [one_line(f"these streams were deleted during the export, {consequence}: {names}")]


def deleted_fields(deleted: DeletedStreams) -> dict[str, object]:
    """Return the fields for --json, which are those of the file's end line."""
    fields = {"deleted_streams": deleted.names, "more_deleted_streams": deleted.unnamed}
    return {name: value for name, value in fields.items() if value}
