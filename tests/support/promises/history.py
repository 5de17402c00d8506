"""A record of public calls, with the moments at which each began and ended."""

# A *tick* numbers a beginning or an end. A call takes effect at some unknown moment between its two ticks, so one call
# is certainly before another only if it ended before the other began.

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from math import inf
from typing import Any, Final, NamedTuple

from shoal.errors import ShoalError
from shoal.types import SubscriptionOptions

NEVER: Final = inf
"""The tick of something that has not happened."""


class Ref(NamedTuple):
    """Names an event. A trace shows version 2 of stream `a` as `a2`."""

    stream: str
    version: int
    position: int

    def __repr__(self) -> str:
        return f"{self.stream}{self.version}"


class Leased(NamedTuple):
    """An event as a pull has returned it."""

    event: Ref
    attempt: int
    lease: str

    def __repr__(self) -> str:
        return f"{self.event}#{self.attempt}"


@dataclass(eq=False)
class Call:
    """One call. `error` is the class of the error that it raised, and `result` is then None."""

    kind: str
    given: dict[str, Any]
    began: int
    ended: float = NEVER
    result: Any = None
    error: type[ShoalError] | None = None

    def __getitem__(self, argument: str) -> Any:
        return self.given[argument]

    def __str__(self) -> str:
        given = " ".join(f"{name}={value}" for name, value in self.given.items() if value is not None)
        outcome = self.result if self.error is None else self.error.__name__
        return f"{self.kind} {given}".strip() + ("" if outcome is None else f" -> {outcome}")


class History:
    """The calls on one store, which has one subscription with these `options` that selects all recorded events."""

    def __init__(self, options: SubscriptionOptions, now_ms: Callable[[], int]) -> None:
        self.options = options
        self.calls: list[Call] = []
        self._by_kind: dict[str, list[Call]] = defaultdict(list)
        self._now_ms = now_ms
        self._times_ms: list[int] = []

    def _tick(self) -> int:
        self._times_ms.append(self._now_ms())
        return len(self._times_ms) - 1

    @contextmanager
    def record(self, kind: str, *expected: type[ShoalError], **given: Any) -> Iterator[Call]:
        """Record the block as one call. An `expected` error becomes its outcome, and any other is raised."""
        call = Call(kind, given, self._tick())
        self.calls.append(call)
        self._by_kind[kind].append(call)
        try:
            yield call
        except expected as error:
            call.error = type(error)
        finally:
            call.ended = self._tick()

    def note(self, kind: str) -> None:
        """Record something that the driver has done to the store in one moment."""
        with self.record(kind):
            pass

    def of(self, *kinds: str) -> list[Call]:
        """Return the calls of these kinds. Those of one kind are in the order in which they began."""
        return [call for kind in kinds for call in self._by_kind[kind]]

    def set_aside(self, *kinds: str) -> None:
        """Keep the calls of these kinds so far only for traces, because what they have shown no longer holds."""
        for kind in kinds:
            self._by_kind[kind].clear()

    def after(self, tick: int, delay_ms: int) -> float:
        """Return the first tick that is at least `delay_ms` later than `tick`."""
        found = bisect_left(self._times_ms, self._times_ms[tick] + delay_ms)
        return found if found < len(self._times_ms) else NEVER
