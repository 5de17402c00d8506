"""What a node tells its owner. Programs decide by `kind`, `level` and `data`, and never by the words."""

from __future__ import annotations

from typing import Any, Literal

import msgspec

Level = Literal["info", "warning", "critical"]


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
