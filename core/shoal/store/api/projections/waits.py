"""Limits how long the transactions of one call wait for locks, and how long they may keep others waiting."""

# A driver's own wait for a lock sees neither a deadline nor the end of the program. So each attempt waits only briefly,
# and is then repeated. While PostgreSQL waits to drop a table, all queries of that table wait too, and the pause
# between two attempts lets them through.

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from shoal.base.clock import Clock
from shoal.store.api.projections.definition import log

FIRST_WAIT_MS: Final = 1_000
LONGEST_WAIT_MS: Final = 4_000
"""The waits double up to this, because each attempt starts again at the end of the lock's queue."""
SHORTEST_WAIT_MS: Final = 50
FIRST_LOG_MS: Final = 10_000
LOG_EVERY_MS: Final = 30_000
IDLE_MS = 30_000
"""After this time without a statement, PostgreSQL ends a transaction, so that another worker can take over."""
_IDLE_GROWTH: Final = 4
_LONGEST_SETTING_MS: Final = 2**31 - 1

WAIT_MS: Final = ContextVar[int | None]("wait_ms", default=None)
"""While a projection opens its transaction, this tells `sqlite()` how long it may wait."""

_IS_POSTGRESQL: Final = "SELECT 1 WHERE CAST(1.6 AS INTEGER) = 2"
"""PostgreSQL rounds, whereas SQLite truncates. Unlike the type of a connection, this works through any ORM."""
_LOCK_NOT_AVAILABLE: Final = "55P03"
_ENDED_FOR_IDLING: Final = "25P03"


class Waits:
    """The limits of one call. `limiting` runs where the transaction runs, and the other methods between two of them."""

    def __init__(self, name: str, clock: Clock, deadline_ms: int) -> None:
        self._name = name
        self._clock = clock
        self._deadline_ms = deadline_ms
        self._is_postgresql: bool | None = None
        self._idle_ms = IDLE_MS
        self.begin()

    def begin(self) -> None:
        """Prepare for the first attempt at some work."""
        self._wait_ms = FIRST_WAIT_MS
        self._log_ms = self._clock.monotonic_ms() + FIRST_LOG_MS
        self._limited_ms: int | None = None
        """When the attempt's latest transaction got its limits."""

    @property
    def wait_ms(self) -> int:
        """How long a wait for a lock may last if it begins now."""
        return max(SHORTEST_WAIT_MS, min(self._wait_ms, self._deadline_ms - self._clock.monotonic_ms()))

    @contextmanager
    def limiting(self, execute: Callable[[str], Any]) -> Iterator[None]:
        """Limit the waits of a transaction. The block has its first statement, which takes SQLite's only lock."""
        if self._is_postgresql is None:
            self._is_postgresql = bool(execute(_IS_POSTGRESQL).fetchall())
        self._limited_ms = self._clock.monotonic_ms()
        if self._is_postgresql:
            execute(
                f"SELECT set_config('lock_timeout', '{self.wait_ms}', true), "
                f"set_config('idle_in_transaction_session_timeout', '{self._idle_ms}', true)"
            ).fetchall()
            yield
            return
        (row,) = execute("PRAGMA busy_timeout").fetchall()
        own_ms = int(row["timeout"] if isinstance(row, Mapping) else row[0])
        execute(f"PRAGMA busy_timeout = {min(own_ms, self.wait_ms)}").fetchall()
        try:
            yield
        finally:  # The setting belongs to the connection, which the program uses too.
            execute(f"PRAGMA busy_timeout = {own_ms}").fetchall()

    def pause_after(self, error: Exception) -> float | None:
        """Return the seconds to pause before a failed attempt is repeated, or None if the error must be raised."""
        now_ms = self._clock.monotonic_ms()
        open_ms = 0 if self._limited_ms is None else now_ms - self._limited_ms
        self._limited_ms = None
        if is_locked(error):
            return self._pause_for_lock(error, now_ms, min(open_ms, self._wait_ms))
        # The driver may see only a broken connection, without the reason. The deadline does not count here, because a
        # batch that takes longer than the call's timeout could otherwise never be applied.
        if self._is_postgresql and (has_code(error, _ENDED_FOR_IDLING) or open_ms >= self._idle_ms):
            self._idle_ms = min(_IDLE_GROWTH * self._idle_ms, _LONGEST_SETTING_MS)
            log.warning(
                "projection %r has lost a transaction after %d seconds, as happens if `apply` is slow or the program "
                "is paused. It tries again, and PostgreSQL now lets it be idle for %d seconds",
                *(self._name, open_ms // 1_000, self._idle_ms // 1_000),
            )
            return 0
        return None

    def _pause_for_lock(self, error: Exception, now_ms: int, waited_ms: int) -> float | None:
        cause = "Another connection keeps a transaction open on its tables or on shoal_projections"
        left_ms = self._deadline_ms - now_ms
        if left_ms <= 0:
            error.add_note(f"projection {self._name!r} has waited for a lock until its timeout_ms. {cause}")
            return None
        if now_ms >= self._log_ms:
            self._log_ms = now_ms + LOG_EVERY_MS
            log.warning("projection %r is still waiting for a lock. %s", self._name, cause)
        self._wait_ms = min(2 * self._wait_ms, LONGEST_WAIT_MS)
        return min(max(SHORTEST_WAIT_MS, waited_ms // 2), left_ms) / 1_000


def is_locked(error: BaseException) -> bool:
    """Return whether the database has given up waiting for another connection."""
    return has_code(error, _LOCK_NOT_AVAILABLE) or any(
        getattr(each, "sqlite_errorname", "").startswith("SQLITE_BUSY") for each in causes(error)
    )


def has_code(error: BaseException, code: str) -> bool:
    """Return whether PostgreSQL has sent this code. Its messages depend on the server's language."""
    return any(
        code in (getattr(each, "sqlstate", None), getattr(each, "pgcode", None)) for each in causes(error)
    )


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the error and its causes, because Django and SQLAlchemy raise their own errors from the driver's."""
    while error is not None:
        yield error
        error = error.__cause__
