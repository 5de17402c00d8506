"""How `shoal export` and `shoal import` name streams that were deleted."""

from __future__ import annotations

from shoal.store.transfer.export_file import DeletedStreams
from shoal_host.terminal.differences import named


def deleted_notes(deleted: DeletedStreams, consequence: str) -> list[str]:
    """Return a note for the terminal if there are such streams."""
    if not deleted.names:
        return []
    names = named(deleted.names, deleted.unnamed)
    return [f"these streams were deleted during the export, {consequence}: {names}"]


def deleted_fields(deleted: DeletedStreams) -> dict[str, object]:
    """Return the fields for --json, which are those of the file's end line."""
    fields = {"deleted_streams": deleted.names, "more_deleted_streams": deleted.unnamed}
    return {name: value for name, value in fields.items() if value}
