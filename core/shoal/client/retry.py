"""Decides whether a failed call may be retried (see `Effect`), and after what backoff."""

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
"""If there is no leader, the retry backoff stops growing after this many rounds, because elections are short."""


class Effect(Enum):
    """Whether a call can safely be executed twice."""

    NONE = "none"
    """A read, which can always be repeated."""
    KEYED = "keyed"
    """A write whose late copy is harmless after any later write, for example because it names event ids or leases."""
    LEASED = "leased"
    """A call that leases events. A repeat gets the same events."""
    IDEMPOTENT = "idempotent"
    """A write whose late copy would undo a later write. After a lost response, it is repeated only at the same node."""
    ONCE = "once"
    """A write that must not be executed twice. It is repeated only if it was certainly not applied."""


class RetryPolicy(msgspec.Struct, frozen=True):
    """How many times and how quickly a failed call is retried.

    There are up to `attempts` rounds, and each round tries every node once. The pause between rounds is random. Its
    upper limit starts at `base_ms`, and doubles with each round up to `max_ms`. While there is no leader, the client
    retries until the call times out. A client without a policy has these pauses, and no limit on the rounds.
    """

    attempts: int = 5
    base_ms: int = 100
    max_ms: int = 5_000

    def pause_ms(self, failures: int, random: Callable[[], float]) -> int:
        """The pause after `failures` failures (at least 1). `random` returns a number in [0, 1)."""
        return int(backoff(failures, self.base_ms, self.max_ms, jitter=1 - random()))

    def pause_after(self, error: ShoalError, failures: int, random: Callable[[], float]) -> int:
        """Return the pause before a retry after `error`. It is at least the error's `retry_after_ms`, if any."""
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
    """Return the error to raise when the client gives up on a call, with an `outcome` that covers all attempts.

    The error is OutcomeUnknown if any attempt may have been applied.
    """
    if effect is Effect.NONE:
        error.outcome = "not-applied"
        return error
    # `unknown_before` says that an earlier attempt had an unknown outcome. A later failure does not undo that attempt.
    if unknown_before and not _decided(error):
        error.outcome = "unknown"
    # Events that were leased unnoticed are delivered again, so the caller of a LEASED call has nothing to check.
    if error.outcome == "unknown" and effect is not Effect.LEASED and isinstance(error, Unavailable):
        return OutcomeUnknown(
            f"{error.detail}; the request may or may not have been applied", last=error.code
        )
    return error


def _decided(error: ShoalError) -> bool:
    """Return whether `error` proves that an earlier attempt of this write, still in flight, must fail too.

    A version conflict proves this only if the stream is already past the expected version number. Other expectations,
    such as NO_STREAM or an append condition, may become true later, for example after a delete.
    """
    if isinstance(error, WrongExpectedVersion):
        return 0 <= error.expected < error.actual
    return isinstance(error, (EventIdReused, StreamTombstoned))
