"""Records why the board was reset, and detects when it has been reset too often for another reset to help."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from shoal.firmware.status import CrashNote
from shoal.system.durable import write_durably

RESET_LIMIT: Final = 3
WINDOW_S: Final = 3600
KEPT_NOTES: Final = 10


class _File(msgspec.Struct, frozen=True):
    """The contents of the file in which init records why the board was reset, with one note for each reset.

    Only the newest `recent` notes count towards `RESET_LIMIT`.
    """

    notes: tuple[CrashNote, ...] = ()
    recent: int = 0


class CrashNotes:
    """The board's crash notes, stored in a file. A power cut writes no note, so it does not count as a crash."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file = _File()

    def load(self) -> None:
        """Read the notes of earlier boots. Raises OSError, ValueError."""
        if self._path.exists():
            self._file = msgspec.json.decode(self._path.read_bytes(), type=_File)

    @property
    def notes(self) -> tuple[CrashNote, ...]:
        return self._file.notes

    def too_many(self, version: str) -> bool:
        """Return whether the board was reset three times within an hour of uptime while running `version`."""
        last = self.notes[-RESET_LIMIT:]
        return (
            self._file.recent >= RESET_LIMIT
            and all(note.version == version for note in last)
            and sum(note.uptime_s for note in last[1:]) <= WINDOW_S
        )

    def add(self, note: CrashNote) -> None:
        """Store a note durably. Raises OSError."""
        self._save(_File((*self.notes, note)[-KEPT_NOTES:], self._file.recent + 1))

    def start_counting_again(self) -> None:
        """Reset the count of recent crashes to zero. Raises OSError.

        Call this once the store has run for an hour without problems.
        """
        if self._file.recent:
            self._save(_File(self.notes))

    def _save(self, file: _File) -> None:
        write_durably(self._path, msgspec.json.encode(file))
        self._file = file
