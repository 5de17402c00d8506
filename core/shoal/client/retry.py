"""Decides whether and when a failed call is repeated: exponential backoff with jitter, by the kind of call."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

import msgspec

from shoal.base.backoff import backoff
from shoal.errors import (
    EventIdReused,
    NoLeader,
    NoQuorum,
    OutcomeUnknown,
    ShoalError,
    StreamTombstoned,
    Unavailable,
    WrongExpectedVersion,
)

_ELECTION_PAUSES = 2
"""The number of rounds in which the pause grows while there is no leader. It is small because elections are short."""


class Effect(Enum):
    """Whether a call can safely be executed twice."""

    NONE = "none"
    """A read, which can always be repeated."""
    KEYED = "keyed"
    """A write that is idempotent by its nature, or because it carries event ids or leases."""
    LEASED = "leased"
    """A call that leases events. It can be repeated, because leases in a lost response expire."""
    ONCE = "once"
    """A write that must not be executed twice. It is repeated only if it was certainly not applied."""


class RetryPolicy(msgspec.Struct, frozen=True):
    """How often and how fast a failed call is repeated.

    Each node is tried up to `attempts` times. Between two rounds there is a random pause of up to `base_ms`, which
    doubles with each round and never exceeds `max_ms`. Attempts that fail because there is no leader do not count, so
    that the client waits for an election until the call times out.
    """

    attempts: int = 5
    base_ms: int = 100
    max_ms: int = 5_000

    def pause_ms(self, failures: int, random: Callable[[], float]) -> int:
        """The pause after `failures` failures (at least 1). `random` returns a number in [0, 1)."""
        return int(backoff(failures, self.base_ms, self.max_ms, jitter=1 - random()))

    def pause_after(self, error: ShoalError, failures: int, random: Callable[[], float]) -> int:
        """The pause after a round that ended with `error`. It is at least as long as the error's `retry_after_ms`."""
        if awaits_election(error):
            failures = min(failures, _ELECTION_PAUSES)
        return max(self.pause_ms(failures, random), int(error.facts.get("retry_after_ms", 0)))


def awaits_election(error: ShoalError) -> bool:
    """Whether the error says that there is no leader now."""
    return isinstance(error, (NoLeader, NoQuorum))


def may_repeat(error: ShoalError, effect: Effect) -> bool:
    """Whether the call that failed with `error` may be sent again."""
    if not error.retryable or error.outcome == "applied":
        return False
    return effect is not Effect.ONCE or error.outcome == "not-applied"


def final_error(error: ShoalError, effect: Effect, *, unknown_before: bool) -> ShoalError:
    """The error to raise when the call is not repeated any more. Its `outcome` takes all attempts into account.

    The error is OutcomeUnknown if any attempt may have been applied.
    """
    if effect is Effect.NONE:
        error.outcome = "not-applied"
        return error
    if unknown_before and not _decided(error):
        error.outcome = "unknown"
    if error.outcome == "unknown" and effect is not Effect.LEASED and isinstance(error, Unavailable):
        return OutcomeUnknown(f"{error.detail}; whether it was applied is not known", last=error.code)
    return error


def _decided(error: ShoalError) -> bool:
    """Whether the error proves that no earlier attempt was applied or can still be applied.

    This is the case if the stream is past the expected version. An expected version of -1 or -4, or one that is not
    reached yet, may still match later. A condition may also hold later, once the events that violate it are deleted.
    """
    if isinstance(error, WrongExpectedVersion):
        return 0 <= error.expected < error.actual
    return isinstance(error, (EventIdReused, StreamTombstoned))
