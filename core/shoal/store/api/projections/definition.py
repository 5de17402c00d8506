"""What a program says about its projection."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass
from inspect import iscoroutinefunction
from typing import Any, Final, Generic, TypeVar

from shoal.errors import ConfigError
from shoal.model.reads.query import check_filter
from shoal.store.common.checks import UNLIMITED
from shoal.types import MAX_VERSION, Event, EventFilter

D = TypeVar("D")

TIMEOUT_MS: Final = 30_000
NOT_ASYNC: Final = "give a function without `async`. An async store calls it in a thread"
_NAME: Final = re.compile(r"[\w.-]{1,128}", re.ASCII)

log: Final = logging.getLogger("shoal.projections")


def _execute(database: Any, sql: str) -> Any:
    # A connection returns a cursor, whereas a cursor may return nothing.
    cursor = database.execute(sql)
    return database if cursor is None else cursor


@dataclass(frozen=True)
class Projection(Generic[D]):
    """Tables that are computed from the events of `selection`, for `store.project` and `store.follow`.

    - `name` identifies the checkpoint in the database. It consists of letters, digits, `_`, `.` and `-`.
    - `with transaction() as database` commits at its end, or rolls back after an exception.
    - `reset(database)` leaves empty tables, whether or not they exist. `apply(database, event)` changes them. Both
      block, must not commit, and should have no other effects, because a transaction may be repeated.
    - A higher `revision` rebuilds the tables.
    - With `allow_removed`, events that retention has removed or damage has destroyed are left out.
    - `execute(database, sql)` runs a statement about the checkpoint, and returns its cursor. By default, it calls
      `database.execute(sql)`.

    Raises ConfigError, and InvalidRequest for a `selection` that is not valid.
    """

    name: str
    selection: EventFilter
    _: KW_ONLY
    transaction: Callable[[], AbstractContextManager[D]]
    reset: Callable[[D], object]
    apply: Callable[[D, Event], object]
    revision: int = 1
    allow_removed: bool = False
    execute: Callable[[D, str], Any] = _execute

    def __post_init__(self) -> None:
        if type(self.name) is not str or not _NAME.fullmatch(self.name):
            raise ConfigError(
                "name", f"use 1 to 128 letters, digits, `_`, `.` and `-`, not {self.name!r:.80}"
            )
        if type(self.revision) is not int or not 1 <= self.revision <= MAX_VERSION:
            raise ConfigError("revision", f"give a whole number from 1 on, not {self.revision!r:.80}")
        if type(self.allow_removed) is not bool:
            raise ConfigError("allow_removed", f"give True or False, not {self.allow_removed!r:.80}")
        selection = check_filter(self.selection, UNLIMITED)
        if selection.since is not None or selection.until is not None:
            raise ConfigError(
                "selection",
                "leave out `since` and `until`, because times can be corrected. Test them in `apply`",
            )
        object.__setattr__(self, "selection", selection)
        # The connections of some drivers can be called too.
        if hasattr(self.transaction, "commit") or not callable(self.transaction):
            raise ConfigError("transaction", 'give a function that opens one, such as sqlite("orders.db")')
        for name in ("transaction", "reset", "apply", "execute"):
            if not callable(function := getattr(self, name)) or iscoroutinefunction(function):
                raise ConfigError(name, NOT_ASYNC)
