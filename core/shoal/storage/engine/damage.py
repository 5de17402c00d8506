"""Describes the damage that was found in a node's databases, and remembers it in a file beside them.

The file lies in the directory of the damaged generation. Every repair makes a new generation, and so forgets it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

import apsw
import msgspec

from shoal.errors import DatabaseCorrupt
from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import write_atomically

DAMAGE: Final = "DAMAGE"
KEPT: Final = 1_000
"""The most findings of each kind that are remembered."""
SHOWN: Final = 5
"""The most ranges of positions that a message lists."""
_READ_ERRORS: Final = (apsw.SQLITE_IOERR_READ, apsw.SQLITE_IOERR_CORRUPTFS)

Kind = Literal["unreadable", "altered", "misleading"]


class Damage(msgspec.Struct, frozen=True, omit_defaults=True):
    """One damaged part of a store. `store` is empty for the catalogue, and `what` says how the damage showed.

    - `unreadable`: whatever meets this part fails, so the rest of the store can be used.
    - `altered`: SQLite returns the events at `positions`, or `snapshot`, but they differ from what was stored. Reads
      must refuse them.
    - `misleading`: a lookup could give a wrong result without an error, so the store must not be used.

    `positions` is an inclusive range, and `snapshot` is a stream id and a version.
    """

    store: str
    kind: Kind
    what: str
    positions: tuple[int, int] | None = None
    snapshot: tuple[str, int] | None = None

    def covers(self, other: Damage) -> bool:
        """Whether `other` says nothing new."""
        if (self.store, self.kind, self.snapshot) != (other.store, other.kind, other.snapshot):
            return False
        if self.positions is None or other.positions is None:
            return self.positions == other.positions
        return self.positions[0] <= other.positions[0] and other.positions[1] <= self.positions[1]


def with_damage(known: tuple[Damage, ...], found: Damage) -> tuple[Damage, ...]:
    """Return the findings to remember after `found`. They equal `known` if it adds nothing."""
    if any(each.covers(found) for each in known):
        return known
    if sum(each.kind == found.kind for each in known) < KEPT:
        return (*known, found)
    if found.kind == "altered":  # an altered event that is not remembered would be served
        return with_damage(known, Damage(found.store, "misleading", f"over {KEPT:,} places are altered"))
    return known


def is_corrupt(error: BaseException) -> bool:
    """Whether the error means that the database file is damaged, or that the disk cannot read a part of it."""
    if isinstance(error, apsw.IOError):
        return getattr(error, "extendedresult", None) in _READ_ERRORS
    return isinstance(error, apsw.CorruptError | apsw.NotADBError | DatabaseCorrupt)


def load_damage(files: Files, directory: Path) -> tuple[Damage, ...]:
    """Return the damage that is remembered for the databases in `directory`."""
    if not (directory / DAMAGE).exists():
        return ()
    try:
        return msgspec.json.decode(files.read(directory / DAMAGE), type=tuple[Damage, ...])
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return (Damage("", "misleading", "the list of its damaged parts cannot be read"),)


def save_damage(files: Files, directory: Path, known: Sequence[Damage]) -> None:
    """Durably replace the remembered damage. Raises OSError."""
    write_atomically(files, directory / DAMAGE, msgspec.json.encode(known))


# -- messages ------------------------------------------------------------------------------------------


def numbered(noun: str, first: int, last: int) -> str:
    """Name an inclusive range, such as `version 3` or `versions 3 to 7`."""
    return f"{noun} {first}" if first == last else f"{noun}s {first} to {last}"


def describe(known: Sequence[Damage]) -> list[str]:
    """Return one sentence for each damaged store. It names no streams, as any token may read a node's health."""
    sentences = []
    for store in dict.fromkeys(each.store for each in known):
        ranges = sorted({each.positions for each in known if each.store == store and each.positions})
        parts = [numbered("position", *each) for each in ranges[:SHOWN]]
        if len(ranges) > SHOWN:
            parts.append(f"{len(ranges) - SHOWN:,} more parts")
        subject = f"store {store!r}" if store else "the database"
        sentences.append(f"{subject} is damaged: {', '.join(parts) or 'a part of it'} cannot be read")
    return sentences
