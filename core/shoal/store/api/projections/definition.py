"""What a program says about its projection."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass
from inspect import iscoroutinefunction
from typing import Any, Final, Generic, TypeVar

from shoal.base.text import plain_text
from shoal.errors import ConfigError
from shoal.model.reads.query import check_filter
from shoal.store.common.checks import UNLIMITED
from shoal.store.common.projection_reports import NAME_RULE, PROJECTION_NAME
from shoal.types import MAX_VERSION, Event, EventFilter

D = TypeVar("D")

TIMEOUT_MS: Final = 30_000
NOT_ASYNC: Final = "give a function without `async`. An async store calls it in a thread"
BLOCKING_DRIVER: Final = (
    "a projection cannot use an async database session. Give it a blocking one, such as `Session.begin` of a second "
    "SQLAlchemy engine from `create_engine`, whose URL names a blocking driver. "
    "An async store calls it in a thread"
)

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
    - A higher `revision` rebuilds the tables, provided that the store still has every event in them.
    - `may_forget` has one or more patterns, such as `"customer-*"`, of streams that a rebuild may lose. It counts from
      the tables' first build with it, so a change needs a higher revision.
    - `replaces` names a projection in the same database whose place these tables take. Their first build is refused
      if a rebuild of that projection would be.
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
    may_forget: str | Collection[str] = ()
    replaces: str | None = None

    def __post_init__(self) -> None:
        _check_name("name", self.name)
        if self.replaces is not None:
            _check_name("replaces", self.replaces)
        if self.replaces == self.name:
            raise ConfigError(
                "replaces", "give the new tables another name, or raise `revision` to rebuild these"
            )
        object.__setattr__(self, "may_forget", _patterns(self.may_forget))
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
        if hasattr(self.transaction, "__aenter__") and not callable(self.transaction):
            raise ConfigError("transaction", BLOCKING_DRIVER)
        # The connections of some drivers can be called too.
        if hasattr(self.transaction, "commit") or not callable(self.transaction):
            raise ConfigError("transaction", 'give a function that opens one, such as sqlite("orders.db")')
        for name in ("transaction", "reset", "apply", "execute"):
            if not callable(function := getattr(self, name)) or iscoroutinefunction(function):
                raise ConfigError(name, BLOCKING_DRIVER if name in {"transaction", "execute"} else NOT_ASYNC)


def require_projection(projection: object) -> None:
    """Raise TypeError for anything but a `Projection`."""
    if not isinstance(projection, Projection):
        raise TypeError(f"give a shoal.projections.Projection, not {projection!r:.80}")


def _check_name(argument: str, name: object) -> None:
    if type(name) is not str or not PROJECTION_NAME.fullmatch(name):
        raise ConfigError(argument, f"{NAME_RULE}, not {name!r:.80}")


def _patterns(given: object) -> tuple[str, ...]:
    patterns = [given] if isinstance(given, str) else given
    if not isinstance(patterns, list | tuple | set | frozenset) or not all(
        isinstance(each, str) and each for each in patterns
    ):
        raise ConfigError("may_forget", f'give one or more patterns, such as "customer-*", not {given!r:.80}')
    return tuple(sorted({*map(plain_text, patterns)}))
