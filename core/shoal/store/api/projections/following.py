"""`Store.follow`: catches up whenever a tail reports an event, and again after each failure that may pass."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from shoal.base.backoff import backoff
from shoal.base.text import escape_controls
from shoal.errors import (
    BeginningRemoved,
    ConfigError,
    EventsLost,
    OtherHistory,
    OtherProcess,
    ShuttingDown,
    Unavailable,
)
from shoal.store.api.projections.catch_up import CatchUp
from shoal.store.api.projections.definition import Projection, log, require_projection
from shoal.store.api.projections.reporter import Reporter
from shoal.store.api.projections.runner import Runner
from shoal.store.api.streams import Tail

POLL_S = 15.0
"""How long a tail may be silent. It reconnects without a word, so only a catch-up shows that the node is down."""
REPEAT_MS: Final = 60_000
_FIRST_PAUSE_S: Final = 0.1
_LONGEST_PAUSE_S: Final = 5.0
_FAR_BEHIND: Final = 2_000
"""A tail that is this many positions behind the tables is replaced, because it would fetch their events again."""


async def follow(runner: Runner, projection: Projection[Any], is_closed: Callable[[], bool]) -> None:
    """Keep the tables up to date until the store is closed, or an error comes that only a person can resolve."""
    require_projection(projection)
    failures = _Failures(runner, projection)
    reporter = Reporter(runner, projection)
    while True:
        try:
            # This lets the node know the projection even if its database has never been reached.
            await reporter.report()
            await _follow_one_tail(runner, projection, reporter, failures)
        except (OtherHistory, BeginningRemoved, EventsLost, OtherProcess, ConfigError) as error:
            # A task that nobody awaits would keep its error to itself.
            log.error("projection %r has stopped: %s", projection.name, escape_controls(str(error)))
            raise
        except Exception as error:
            # A node that restarts gives the same errors as a store that is closed.
            if isinstance(error, Unavailable) and is_closed():
                raise ShuttingDown("the store is closed") from error
            await runner.send(asyncio.sleep(failures.add(error)))


async def _follow_one_tail(
    runner: Runner, projection: Projection[Any], reporter: Reporter, failures: _Failures
) -> None:
    catch_up = partial(CatchUp, runner, projection, None, reporter=reporter)
    first = catch_up()
    woken_at = reached = await first.run()

    async def open_tail() -> Tail:
        # The tail is only a signal. The reads of `catch_up` find the gaps.
        return runner.store.streams.tail(
            projection.selection, reached, history=first.saved.history, allow_removed=True
        )

    tail = await runner.send(open_tail())
    try:
        while reached - woken_at < _FAR_BEHIND:
            failures.report_recovery()
            woken_at = await runner.send(
                _next_after(tail, reached, min(POLL_S, reporter.seconds_to_report()))
            )
            reached = await catch_up().run()
            failures.count = 0
    except OtherHistory:
        # The tail's error has no advice, and the tables may be able to continue in the new history.
        await catch_up().run()
    finally:
        await runner.send(tail.aclose())


async def _next_after(tail: Tail, position: int, wait_s: float) -> int:
    """Wait for an event after `position`, and return its position, or the same one after `wait_s`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            async for event in tail:
                if event.position > position:
                    return event.position
    return position


class _Failures:
    """Logs the failures in a row without flooding the log, and chooses the pauses between them."""

    def __init__(self, runner: Runner, projection: Projection[Any]) -> None:
        self.count = 0
        self._clock = runner.clock
        self._projection = projection
        self._logged: tuple[type[Exception], int] | None = None
        """The kind of the last logged error, and when to repeat it."""

    def add(self, error: Exception) -> float:
        """Record a failure, and return the seconds to pause."""
        self.count += 1
        now_ms = self._clock.monotonic_ms()
        if self._logged is None or self._logged[0] is not type(error) or now_ms >= self._logged[1]:
            self._logged = type(error), now_ms + REPEAT_MS
            told = ". ".join([f"{type(error).__name__}: {error}", *getattr(error, "__notes__", ())])
            log.error(
                "projection %r is stalled, and keeps trying: %s",
                self._projection.name,
                escape_controls(told),
                exc_info=error,
            )
        return backoff(self.count, _FIRST_PAUSE_S, _LONGEST_PAUSE_S)

    def report_recovery(self) -> None:
        """Say that the tables are current, if the log last said that they are not."""
        if self._logged is not None:
            self._logged = None
            log.warning("projection %r is up to date again", self._projection.name)
