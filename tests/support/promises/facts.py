"""What the checks of the promises work with, and what they report."""

from __future__ import annotations

from typing import NamedTuple

from tests.support.promises.history import Call, History, Ref
from tests.support.promises.lives import FORGETTING, Life, lives_of
from tests.support.promises.parking import Parking

Finding = tuple[str, str, Call]
"""A promise, what has happened to an event against it, and the call that shows this."""


class Violation(NamedTuple):
    """A broken promise, which became visible in `call` and concerns `event`."""

    promise: str
    details: str
    call: Call
    event: Ref | None


class Facts:
    """A history, and what follows from it for each event."""

    def __init__(self, history: History) -> None:
        self.history = history
        self.options = history.options
        self.lives = lives_of(history)
        self.parking = Parking(history, self.lives)
        self.reset = max((call.ended for call in history.of("reset")), default=-1)
        """What consumers did before a reset is set aside, so removals before this tick can no longer be judged."""

    def happens(self, kinds: tuple[str, ...], start: float, end: float) -> bool:
        """Return whether a call of one of these kinds may take effect between two ticks."""
        return any(start < call.ended and call.began < end for call in self.history.of(*kinds))

    def may_be_forgotten(self, answer: Call, until: float) -> bool:
        """Return whether a lazy answer may have been lost before `until`."""
        return self.options.ack_durability == "lazy" and self.happens(FORGETTING, answer.began, until)


def awaits(wait: Call, life: Life) -> bool:
    """Return whether a call of `wait_for` has reported the event as processed."""
    is_meant = life.event.position <= wait["position"] and wait["stream"] in (None, life.event.stream)
    return is_meant and wait.error is None
