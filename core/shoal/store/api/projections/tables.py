"""The transactions in the program's database. All of them block."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from inspect import iscoroutine
from typing import Any, Final, NamedTuple

from shoal.errors import ConfigError
from shoal.store.api.projections.checkpoint import CREATE_TABLE, Checkpoint, insert, select, update
from shoal.store.api.projections.definition import NOT_ASYNC, Projection
from shoal.types import Event

MUST_COMMIT: Final = "it must commit at the end of its block, as SQLAlchemy's `Session.begin` does"
_FAILED_AT_END: Final = (
    "the batch up to position {} failed at its end. The cause may be one of its events, which an ORM or a deferred "
    "constraint checks only now. If the error names a savepoint or an aborted transaction, `reset` or `apply` ended "
    "it. They must not hide an error of the database, roll back, or commit, as `executescript` and `with database:` do"
)
_UNDEFINED_TABLE: Final = "42P01"
"""PostgreSQL's code for a missing table. Its message depends on the server's language."""


class Change(NamedTuple):
    """A batch for the tables. It counts only if the checkpoint still has the `expected` fields."""

    expected: dict[str, int | str]
    events: Sequence[Event]
    reached: Checkpoint
    reset: bool = False


def load(projection: Projection[Any]) -> Checkpoint:
    """Return the checkpoint, and first create it if it is missing."""
    if (saved := _read(projection)) is not None:
        return saved
    with _unless_another_was_faster(lambda: _has_table(projection)):
        if not _has_table(projection):
            _run(projection, CREATE_TABLE)
    with _unless_another_was_faster(lambda: _read(projection) is not None):
        if _has_table(projection):
            _run(projection, insert(projection.name))
    if (saved := _read(projection)) is None:
        raise ConfigError("transaction", MUST_COMMIT)
    return saved


def commit(projection: Projection[Any], saved: Checkpoint, change: Change) -> tuple[bool, Checkpoint]:
    """Try to make a change to the tables at `saved`. Returns whether that was done, and the checkpoint afterwards."""
    is_claimed = False
    # With stricter isolation, the database refuses the claim of whoever came second.
    with (
        _unless_another_was_faster(lambda: not is_claimed and load(projection) != saved),
        ExitStack() as transaction,
    ):
        database = transaction.enter_context(projection.transaction())
        if is_claimed := _claim(projection, database, change):
            _apply(projection, database, change)
            with _noting(projection, _FAILED_AT_END.format(change.reached.position)):
                projection.execute(database, "RELEASE SAVEPOINT shoal_applying")
                projection.execute(database, update(projection.name, change.reached._asdict(), {}))
                transaction.close()
    return is_claimed, load(projection)


def is_locked(error: BaseException) -> bool:
    """Return whether SQLite has given up waiting for another connection."""
    return any(getattr(each, "sqlite_errorname", "").startswith("SQLITE_BUSY") for each in _causes(error))


def _claim(projection: Projection[Any], database: Any, change: Change) -> bool:
    """Lock the checkpoint's row if it is as expected. Whoever comes second waits, and finds that it has changed."""
    # Outside a transaction, PostgreSQL refuses this, and SQLite begins one.
    with _noting(projection, "the transaction did not begin. Its connection must not be in autocommit"):
        projection.execute(database, "SAVEPOINT shoal_batch")
    rows = projection.execute(database, update(projection.name, {"unfinished": 1}, change.expected)).rowcount
    if rows not in {0, 1}:
        raise ConfigError(
            "execute", f"it must return a cursor that counts rows, but its rowcount is {rows!r}"
        )
    return bool(rows)


def _apply(projection: Projection[Any], database: Any, change: Change) -> None:
    # This savepoint is gone if the program's code ends the transaction. SQLite would commit at releasing the outer one.
    projection.execute(database, "SAVEPOINT shoal_applying")
    if change.reset:
        with _noting(projection, "`reset` failed"):
            _require_done("reset", projection.reset(database))
    try:
        for event in change.events:
            _require_done("apply", projection.apply(database, event))
    except Exception as error:
        place = f"{event.stream_id}@{event.version}"
        error.add_note(
            f"projection {projection.name!r}: `apply` failed for the event {event.event_type!r} {place!r}, at "
            f"position {event.position}"
        )
        raise


def _require_done(name: str, result: object) -> None:
    if iscoroutine(result):
        result.close()
        raise ConfigError(name, NOT_ASYNC)


def _run(projection: Projection[Any], sql: str) -> None:
    with projection.transaction() as database:
        projection.execute(database, sql)


def _read(projection: Projection[Any]) -> Checkpoint | None:
    if not (rows := _rows(projection)):
        return None
    return Checkpoint(**rows[0]) if isinstance(rows[0], Mapping) else Checkpoint(*rows[0])


def _has_table(projection: Projection[Any]) -> bool:
    return _rows(projection) is not None


def _rows(projection: Projection[Any]) -> list[Any] | None:
    """Return the projection's row in a list, or None if the table is missing."""
    try:
        with projection.transaction() as database:
            return [*projection.execute(database, select(projection.name)).fetchall()]
    except Exception as error:
        for each in _causes(error):
            codes = (getattr(each, "sqlstate", None), getattr(each, "pgcode", None))
            if _UNDEFINED_TABLE in codes or "no such table: shoal_projections" in str(each):
                return None
        raise


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    # Django and SQLAlchemy raise their own errors from the driver's.
    while error is not None:
        yield error
        error = error.__cause__


@contextmanager
def _unless_another_was_faster(is_done: Callable[[], bool]) -> Iterator[None]:
    """Pass on an error of the block, unless it turns out that another worker has done the same."""
    try:
        yield
    except Exception:
        if not is_done():
            raise


@contextmanager
def _noting(projection: Projection[Any], note: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        error.add_note(f"projection {projection.name!r}: {note}")
        raise
