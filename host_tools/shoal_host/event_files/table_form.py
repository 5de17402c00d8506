"""What the caller says about a table."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import tzinfo
from typing import NamedTuple


class TableForm(NamedTuple):
    """How to read a table: its separator, unless the column names show it, and which columns hold more than text."""

    separator: str | None = None
    type_column: str | None = None
    time_columns: Sequence[str] = ()  # their cells are joined by spaces
    number_columns: Sequence[str] = ()  # with `*` and `?`
    time_format: str | None = None
    time_zone: tzinfo | None = None
    decimal: str | None = None

    @property
    def own_columns(self) -> list[str]:
        """The columns that give an event's type and time, and so are not part of its data."""
        return [*filter(None, [self.type_column]), *self.time_columns]

    @property
    def literal_names(self) -> list[str]:
        """The names of columns that were given without wildcards."""
        return [*self.own_columns, *(name for name in self.number_columns if not {"*", "?"} & set(name))]
