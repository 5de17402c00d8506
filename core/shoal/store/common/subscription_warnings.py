"""The warnings about subscriptions, which embedded and remote stores share."""

from __future__ import annotations

import logging
from typing import Final

from shoal.base.caller_warnings import warn_caller
from shoal.errors import RemovedEventsWarning, SubscriptionWarning
from shoal.types import Subscription

# This maps the first four characters of other event stores' built-in streams to what shoal has instead.
_OF_OTHER_STORES: Final = {
    "$all": "all (--all)",
    "$ce-": "event_pattern (--pattern) with a pattern such as 'order-*'",
    "$et-": "event_type (--type)",
}

_log = logging.getLogger("shoal.store")


def selector_mistake(stored: Subscription) -> str | None:
    """Explain why a valid selector probably selects nothing, or return None."""
    kind, selector = stored.type, stored.selector
    names = selector if isinstance(selector, list) else [selector]
    for name in (each for each in names if isinstance(each, str)):
        if kind in {"stream", "event_pattern"} and (instead := _OF_OTHER_STORES.get(name[:4])):
            return f"shoal has no stream {name!r}: subscribe by {instead}"
        if kind == "stream" and "*" in name:
            return f"only a stream named exactly {name!r} is selected: subscribe by event_pattern (--pattern)"
        if kind == "event_type" and "*" in name:
            return (
                f"only a type named exactly {name!r} is selected: list the types, or subscribe by "
                "event_pattern (--pattern), which matches streams, or by all (--all)"
            )
    return None


def warn_of_selector(stored: Subscription) -> Subscription:
    """Warn if the subscription probably selects nothing, and return it."""
    if (mistake := selector_mistake(stored)) is not None:
        _warn_after_write(SubscriptionWarning(f"subscription {stored.name!r}: {mistake}"))
    return stored


def warn_of_removed(name: str) -> None:
    """Warn that a subscription which was reset to the beginning cannot get its whole history."""
    _warn_after_write(
        RemovedEventsWarning(
            f"subscription {name!r} starts again, but retention or scavenging has removed events that it could have "
            "selected. What its consumer rebuilds will lack them, unless it starts from a snapshot or an archive"
        )
    )


def warn_of_unknown_stream(stream_id: str | None) -> None:
    """Warn that a wait was for a stream that has never existed."""
    warn_caller(
        SubscriptionWarning(
            f"wait_for has waited for nothing, because stream {stream_id!r} has never existed: check stream_id"
        )
    )


def _warn_after_write(warning: Warning) -> None:
    try:
        warn_caller(warning)
    except type(warning):  # A filter has made it an error, which would suggest that nothing was stored.
        _log.warning("%s", warning)
