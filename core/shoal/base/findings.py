"""What a node tells its owner. Programs decide by `kind`, `level` and `data`, and never by the words."""

from __future__ import annotations

import shlex
from typing import Any, Literal

import msgspec

from shoal.base.text import counted

Level = Literal["info", "warning", "critical"]
STALLED_MS = 30_000
"""A long job is a problem once it has made no progress for this long."""


class Finding(msgspec.Struct, frozen=True):
    """A problem or a notice: `what` is wrong, and the `remedy` says what to do.

    `kind` is a stable name, such as `damage`. `subject` tells several findings of one kind apart, and stays the same
    while a problem lasts, although its words may change. `data` has the values that a program needs.
    """

    kind: str
    level: Level
    what: str
    remedy: str
    subject: str = ""
    data: dict[str, Any] = {}

    def __str__(self) -> str:
        return f"{self.what}. {self.remedy}" if self.remedy else self.what

    def in_store(self, store: str) -> Finding:
        """Return this finding as one of `store`, whose names may occur in other stores too."""
        return msgspec.structs.replace(
            self, subject=f"{store}/{self.subject}", data=self.data | {"store": store}
        )


def label(store: str, noun: str, name: str) -> str:
    """Name a part of a store, such as an alarm."""
    return f"{noun} {name}" + ("" if store == "main" else f" of store {store}")


def command(store: str, *words: str) -> str:
    """Return a `shoal` command for a remedy, ready to be pasted."""
    return f"`{shlex.join(('shoal', *words, *(() if store == 'main' else ('--store', store))))}`"


def parked_events(store: str, owner: str, name: str, count: int) -> Finding:
    """Report the parked events of an `owner`, which is "subscription" or "output"."""
    why, again = (command(store, owner, verb, name) for verb in ("parked", "replay"))
    what = f"{label(store, owner, name)} has {counted(count, 'parked event')}"
    remedy = f"see why with {why}, correct that, and run {again}. They count until they are processed"
    return Finding(f"{owner}-parked", "warning", what, remedy, name, {"count": count}).in_store(store)
