"""Limits how long the transactions of one call wait for locks, and how long they may keep others waiting."""

# A driver's own wait for a lock sees neither a deadline nor the end of the program. So each attempt waits only for a
# while, and is then repeated. While PostgreSQL waits to drop a table, all queries of that table wait too, and the pause
# between two attempts lets them through.

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from shoal.base.clock import Clock
from shoal.store.api.projections.definition import log
from shoal.store.api.projections.driver_errors import has_lost_session, is_locked, was_ended_for_idling

SHORTEST_WAIT_MS: Final = 50
FIRST_WAIT_MS: Final = 1_000
OWN_WAIT_MS: Final = 4_000
"""The longest wait of one of shoal's own statements. It is short, so that a follower that waits can be stopped."""
LONGEST_WAIT_MS: Final = 30_000
"""The wait in `apply`. That in `reset` doubles up to this, since each attempt loses its place in the lock's queue."""
_RENEWAL_MS: Final = 100
FIRST_LOG_MS: Final = 10_000
LOG_EVERY_MS: Final = 30_000
IDLE_MS: Final = 30_000
"""After this time without a statement, PostgreSQL ends a transaction, so that another worker can take over."""
_IDLE_GROWTH: Final = 4
_LONGEST_SETTING_MS: Final = 2**31 - 1

WAIT_MS: Final = ContextVar[int | None]("wait_ms", default=None)
"""While a projection opens its transaction, this tells `sqlite()` how long it may wait."""

_IS_POSTGRESQL: Final = "SELECT 1 WHERE CAST(1.6 AS INTEGER) = 2"
"""PostgreSQL rounds, whereas SQLite truncates. Unlike the type of a connection, this works through any ORM."""
_MARK: Final = 0x73686F61
"""Each batch holds a shared advisory lock with this key and its idle limit. That blocks nobody, but others see it."""
_FROZEN: Final = (
    "FROM pg_locks JOIN pg_stat_activity USING (pid) "
    f"WHERE locktype = 'advisory' AND classid = {_MARK} AND objsubid = 2 AND datname = current_database() "
    "AND usename = session_user AND wait_event IN ('ClientRead', 'ClientWrite') "
    "AND clock_timestamp() - state_change > CAST(objid AS BIGINT) * INTERVAL '1 millisecond'"
)
"""PostgreSQL does not count a worker as idle if it freezes within a statement, as during `executemany`."""
_MAY_END: Final = "SELECT 1 WHERE has_function_privilege(CAST('pg_terminate_backend' AS regproc), 'EXECUTE')"
_THIRD_OF_STATEMENT_MS: Final = (
    "CEIL(EXTRACT(EPOCH FROM CAST(current_setting('statement_timeout') AS INTERVAL)) * 1000 / 3)"
)
"""A statement may wait for two locks to change one row. Those waits must end before the session's own limit does."""

_needed_idle_ms: Final[dict[str, int]] = {}
"""The raised limits of the projections whose slow batch is not applied yet. The next call may have to finish it."""

Execute = Callable[[str], Any]


class Waits:
    """The limits of one call. Methods with an `execute` run within a transaction, and the others between two."""

    def __init__(self, name: str, clock: Clock, deadline_ms: int) -> None:
        self._name = name
        self._clock = clock
        self._deadline_ms = deadline_ms
        self._is_postgresql: bool | None = None
        self._idle_ms = _needed_idle_ms.get(name, IDLE_MS)
        self._renew_ms = 0
        self.begin()

    def begin(self) -> None:
        """Prepare for the first attempt at some work."""
        self._wait_ms = FIRST_WAIT_MS
        self._log_ms = self._clock.monotonic_ms() + FIRST_LOG_MS
        self._limited_ms: int | None = None
        """When the attempt's latest transaction got its limits."""

    @property
    def own_wait_ms(self) -> int:
        """How long a statement about the checkpoint may wait for a lock, if it begins now."""
        return self._within_deadline(min(self._wait_ms, OWN_WAIT_MS))

    def _within_deadline(self, wait_ms: int) -> int:
        return max(SHORTEST_WAIT_MS, min(wait_ms, self._deadline_ms - self._clock.monotonic_ms()))

    @contextmanager
    def limiting(self, execute: Execute) -> Iterator[None]:
        """Limit the waits of a transaction. The block has its first statement, which takes SQLite's only lock."""
        if self._is_postgresql is None:
            self._is_postgresql = bool(execute(_IS_POSTGRESQL).fetchall())
        self._limited_ms = self._clock.monotonic_ms()
        self._renew_ms = 0
        if self._is_postgresql:
            execute(
                f"SELECT {_limit_locks(self.own_wait_ms)}, "
                f"set_config('idle_in_transaction_session_timeout', '{self._idle_ms}', true)"
            ).fetchall()
            if self._wait_ms > FIRST_WAIT_MS:  # The previous attempt has met a lock.
                _end_frozen_workers(execute)
            yield
            return
        (row,) = execute("PRAGMA busy_timeout").fetchall()
        own_ms = int(row["timeout"] if isinstance(row, Mapping) else row[0])
        execute(f"PRAGMA busy_timeout = {min(own_ms, self.own_wait_ms)}").fetchall()
        try:
            yield
        finally:  # The setting belongs to the connection, which the program uses too.
            execute(f"PRAGMA busy_timeout = {own_ms}").fetchall()

    def limit_reset(self, execute: Execute) -> None:
        """Limit the waits of `reset`, which comes next."""
        self._limit_program(execute, self._wait_ms)

    def limit_apply(self, execute: Execute, now_ms: int) -> None:
        """Limit the waits of the next call of `apply`. The limit holds for each lock, so it must shrink with time."""
        if now_ms >= self._renew_ms:
            self._limit_program(execute, LONGEST_WAIT_MS)
            self._renew_ms = max(now_ms + _RENEWAL_MS, self._deadline_ms - LONGEST_WAIT_MS)

    def _limit_program(self, execute: Execute, wait_ms: int) -> None:
        if self._is_postgresql:
            execute(
                f"SELECT {_limit_locks(self._within_deadline(wait_ms))}, "
                f"pg_advisory_xact_lock_shared({_MARK}, {self._idle_ms})"
            ).fetchall()

    def note_progress(self) -> None:
        """Note that this or another worker has applied a batch."""
        _needed_idle_ms.pop(self._name, None)

    def pause_after(self, error: Exception) -> float | None:
        """Return the seconds to pause before a failed attempt is repeated, or None if the error must be raised."""
        now_ms = self._clock.monotonic_ms()
        open_ms = 0 if self._limited_ms is None else now_ms - self._limited_ms
        self._limited_ms = None
        if is_locked(error):
            return self._pause_for_lock(error, now_ms, min(open_ms, self._wait_ms))
        # The driver may see only a broken connection, without the reason. The deadline does not count here, because a
        # batch that takes longer than the call's timeout could otherwise never be applied.
        if was_ended_for_idling(error) or (open_ms >= self._idle_ms and has_lost_session(error)):
            self._idle_ms = min(_IDLE_GROWTH * self._idle_ms, _LONGEST_SETTING_MS)
            _needed_idle_ms[self._name] = self._idle_ms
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


def _limit_locks(wait_ms: int) -> str:
    """Return the expression that limits each further wait of a transaction in PostgreSQL."""
    limit_ms = f"CAST(LEAST({wait_ms}, NULLIF({_THIRD_OF_STATEMENT_MS}, 0)) AS BIGINT)"
    return f"set_config('lock_timeout', CAST({limit_ms} AS TEXT), true)"


def _end_frozen_workers(execute: Execute) -> None:
    """End the sessions of this user's frozen workers, if the user has the right to."""
    # After `SET ROLE`, a session can neither see nor end those of the user who has logged in.
    execute("SELECT set_config('shoal.role', current_setting('role'), true)").fetchall()
    execute("SELECT set_config('role', 'none', true)").fetchall()
    # PostgreSQL checks the right to call a function even if no row is found.
    if execute(_MAY_END).fetchall():
        execute(f"SELECT pg_terminate_backend(pid) {_FROZEN}").fetchall()
    execute("SELECT set_config('role', current_setting('shoal.role'), true)").fetchall()
