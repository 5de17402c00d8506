"""The transactions in the program's database. All of them block."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from inspect import isawaitable, iscoroutine
from typing import Any, Final, NamedTuple

from shoal.base.clock import Clock
from shoal.errors import ConfigError
from shoal.store.api.projections.checkpoint import (
    CREATE_TABLE,
    Checkpoint,
    Columns,
    checkpoint_in,
    insert,
    select,
    update,
)
from shoal.store.api.projections.definition import BLOCKING_DRIVER, NOT_ASYNC, Projection
from shoal.store.api.projections.driver_errors import is_locked, lacks_checkpoints, needs_event_loop
from shoal.store.api.projections.source import timestamp_of
from shoal.store.api.projections.waits import WAIT_MS, Waits
from shoal.types import Event

BATCH_MS: Final = 5_000
"""After this long, a batch ends with its current append, so that a slow `apply` shows progress and lets others in."""
MUST_COMMIT: Final = "it must commit at the end of its block, as SQLAlchemy's `Session.begin` does"
_FAILED_AT_END: Final = (
    "the batch up to position {} failed at its end. The cause may be one of its events, which an ORM or a deferred "
    "constraint checks only now. If the error names a savepoint or an aborted transaction, `reset` or `apply` ended "
    "it. They must not hide an error of the database, roll back, or commit, as `executescript` and `with database:` do"
)


class Change(NamedTuple):
    """A batch that takes the tables from `start` to `end`, provided that the checkpoint has the `expected` columns."""

    expected: Columns
    start: Checkpoint
    events: Sequence[Event]
    end: Checkpoint
    reset: bool = False


class Tables:
    """A projection's database, during one call."""

    def __init__(self, projection: Projection[Any], clock: Clock, deadline_ms: int) -> None:
        self._projection = projection
        self._clock = clock
        self.waits = Waits(projection.name, clock, deadline_ms)

    def load(self) -> Checkpoint:
        """Return the checkpoint, and first create it if it is missing."""
        if (saved := self._read()) is not None:
            return saved
        with _unless_another_was_faster(self._has_table):
            if not self._has_table():
                self._run(CREATE_TABLE)
        with _unless_another_was_faster(lambda: self._read() is not None):
            if self._has_table():
                self._run(insert(self._projection.name))
        if (saved := self._read()) is None:
            raise ConfigError("transaction", MUST_COMMIT)
        return saved

    def others(self) -> dict[str, Checkpoint]:
        """Return the checkpoints of the other projections that have tables in this database."""
        found = map(checkpoint_in, self._rows(None) or ())
        return {name: each for name, each in found if each.revision and name != self._projection.name}

    def _read(self) -> Checkpoint | None:
        return checkpoint_in(rows[0])[1] if (rows := self._rows(self._projection.name)) else None

    def commit(self, saved: Checkpoint, change: Change) -> Checkpoint | None:
        """Try to make a change to the tables at `saved`. Returns the new checkpoint, or None if another came first."""
        is_claimed = False
        # With stricter isolation, the database refuses the claim of whoever came second.
        with (
            _unless_another_was_faster(lambda: not is_claimed and self.load() != saved),
            ExitStack() as stack,
        ):
            database = self._open(stack)
            if is_claimed := self._claim(database, change):
                reached = self._apply(database, change)
                with self._noting(_FAILED_AT_END.format(reached.position)):
                    self._execute(database, "RELEASE SAVEPOINT shoal_applying")
                    self._execute(database, update(self._projection.name, reached.columns(), {}))
                    stack.close()
                return reached
        return None

    def _open(self, stack: ExitStack) -> Any:
        """Begin a transaction that ends with `stack`."""
        token = WAIT_MS.set(self.waits.own_wait_ms)
        try:
            transaction = self._projection.transaction()
            _require_done("transaction", transaction, BLOCKING_DRIVER)
            if not hasattr(transaction, "__enter__"):
                raise ConfigError(
                    "transaction", f"it must return a context manager for `with`, and {BLOCKING_DRIVER}"
                )
            return stack.enter_context(transaction)
        finally:
            WAIT_MS.reset(token)

    def _execute(self, database: Any, sql: str) -> Any:
        cursor = self._projection.execute(database, sql)
        _require_done("transaction", cursor, BLOCKING_DRIVER)
        if isawaitable(cursor):
            raise ConfigError("transaction", BLOCKING_DRIVER)
        return cursor

    def _claim(self, database: Any, change: Change) -> bool:
        """Lock the checkpoint's row if it is as expected. Whoever comes second waits, and finds that it has changed."""
        # Outside a transaction, PostgreSQL refuses this, and SQLite begins one.
        claim = update(self._projection.name, {"unfinished": 1}, change.expected)
        with self.waits.limiting(partial(self._execute, database)):
            with self._noting("the transaction did not begin. Its connection must not be in autocommit"):
                self._execute(database, "SAVEPOINT shoal_batch")
            rows = self._execute(database, claim).rowcount
        if rows not in {0, 1}:
            raise ConfigError(
                "execute", f"it must return a cursor that counts rows, but its rowcount is {rows!r}"
            )
        return bool(rows)

    def _apply(self, database: Any, change: Change) -> Checkpoint:
        """Apply the events, or as many appends as `BATCH_MS` allows. Returns the checkpoint after them."""
        projection = self._projection
        execute = partial(self._execute, database)
        # This savepoint is gone if the program's code ends the transaction. SQLite would commit at releasing the outer.
        execute("SAVEPOINT shoal_applying")
        if change.reset:
            self.waits.limit_reset(execute)
            with self._noting("`reset` failed"):
                _require_done("reset", projection.reset(database))
        until_ms = self._clock.monotonic_ms() + BATCH_MS
        events = change.events
        try:
            for count, event in enumerate(events):
                now_ms = self._clock.monotonic_ms()
                if now_ms >= until_ms and count and event.epoch_us != (last := events[count - 1]).epoch_us:
                    partly = change.start.counting(events[:count])
                    return partly._replace(position=last.position, epoch_us=timestamp_of(last))
                self.waits.limit_apply(execute, now_ms)
                _require_done("apply", projection.apply(database, event))
        except Exception as error:
            place = f"{event.stream_id}@{event.version}"
            error.add_note(
                f"projection {projection.name!r}: `apply` failed for the event {event.event_type!r} {place!r}, at "
                f"position {event.position}"
            )
            raise
        return change.end

    def _run(self, sql: str) -> None:
        with ExitStack() as stack:
            execute = partial(self._execute, self._open(stack))
            with self.waits.limiting(execute):
                execute(sql)

    def _has_table(self) -> bool:
        return self._rows(self._projection.name) is not None

    def _rows(self, name: str | None) -> list[Any] | None:
        """Return the rows of one projection or of all, or None if the table is missing."""
        try:
            with ExitStack() as stack:
                execute = partial(self._execute, self._open(stack))
                with self.waits.limiting(execute):
                    return [*execute(select(name)).fetchall()]
        except Exception as error:
            if lacks_checkpoints(error):
                return None
            if needs_event_loop(error):
                raise ConfigError("transaction", BLOCKING_DRIVER) from error
            raise

    @contextmanager
    def _noting(self, note: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            error.add_note(f"projection {self._projection.name!r}: {note}")
            raise


def _require_done(name: str, result: object, advice: str = NOT_ASYNC) -> None:
    if iscoroutine(result):
        result.close()
        raise ConfigError(name, advice)


@contextmanager
def _unless_another_was_faster(is_done: Callable[[], bool]) -> Iterator[None]:
    """Pass on an error of the block, unless it turns out that another worker has done the same."""
    try:
        yield
    except Exception as error:
        if is_locked(error) or not is_done():
            raise
