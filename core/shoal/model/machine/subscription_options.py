"""The options of a subscription as they are stored, and as they apply."""

# Stored options have no value for "not given", and the previous release must be able to read them. So a `max_retries`
# that nobody has given is stored as `ENDLESS_RETRIES`, which means the same to an ordered subscription in any release.

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import asdict

from shoal.types import ENDLESS_RETRIES, PausingOptions, SubscriptionOptions

PAUSE: Final = "stall_after_ms"


def with_options(options: SubscriptionOptions, given: Mapping[str, Any]) -> SubscriptionOptions:
    """Return `options` with the `given` values."""
    fields = {**asdict(options), **given}
    return PausingOptions(**fields) if PAUSE in fields else SubscriptionOptions(**fields)


def in_effect(stored: SubscriptionOptions) -> SubscriptionOptions:
    """Return the options by which events are delivered, and which users see."""
    if type(stored) is SubscriptionOptions and (stored.ordered or stored.max_retries != ENDLESS_RETRIES):
        return stored
    fields = asdict(stored)
    if stored.stall_after_ms == SubscriptionOptions.stall_after_ms:
        fields.pop(PAUSE, None)
    if not stored.ordered and stored.max_retries == ENDLESS_RETRIES:
        del fields["max_retries"]
    return with_options(SubscriptionOptions(), fields)


def retries_without_end(options: SubscriptionOptions) -> bool:
    """Return whether a failing event holds up its stream until it is processed or skipped."""
    return options.ordered and options.max_retries == ENDLESS_RETRIES


def backoff_ms(options: SubscriptionOptions, failures: int) -> int:
    """Return the pause before the retry of an event that has failed this often."""
    steps = options.backoff_ms or (0,)
    return steps[min(failures, len(steps)) - 1]
