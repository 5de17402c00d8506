"""The warnings about subscriptions, which embedded and remote stores share."""

from __future__ import annotations

import logging

from shoal.base.caller_warnings import warn_caller
from shoal.errors import RemovedEventsWarning, SubscriptionWarning

_log = logging.getLogger("shoal.store")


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
