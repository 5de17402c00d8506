"""Sends one notification to one target. The code for a protocol is loaded when it is first needed."""

from __future__ import annotations

from importlib import import_module

from shoal.features.alarms.notify.outcome import Delivery, Outcome
from shoal.features.alarms.notify.targets import parse_target, scheme_of
from shoal.features.alarms.views import Notification
from shoal.outbound import attempt
from shoal.outbound.attempt import Attempt, reason_for
from shoal.outbound.urls import lacks_secrets

NOT_RESTORED = "backups omit a target's secrets: set it again with the full URL"


async def send(url: str, notification: Notification | None) -> str | None:
    """Send a notification once, or a heartbeat for None, and return the error message. The timeout is short."""
    return (await try_briefly(url, notification)).error


async def try_briefly(url: str, notification: Notification | None) -> Outcome:
    """Like `send`, but return the whole outcome."""
    delivery = Delivery(notification) if notification else None
    return await _try(url, delivery, Attempt(limit_s=2 * attempt.TIMEOUT_S))


async def deliver(url: str, notification: Notification, reached: frozenset[str], when: str = "") -> Outcome:
    """Make one attempt at a `Delivery`, with the protocol's normal timeouts."""
    return await _try(url, Delivery(notification, reached, when), Attempt())


async def _try(url: str, delivery: Delivery | None, limits: Attempt) -> Outcome:
    if lacks_secrets(url):
        return Outcome("failed", NOT_RESTORED)
    try:
        return await limits.run_in_thread(lambda: _send_blocking(url, delivery, limits))
    except Exception as error:  # noqa: BLE001 - one failed send must not stop the other alarms
        return Outcome("failed", reason_for(error))


def _send_blocking(url: str, delivery: Delivery | None, limits: Attempt) -> Outcome:
    protocol = import_module(f"{__package__}.{scheme_of(url).module}")
    outcome: Outcome = protocol.transmit(parse_target(url), delivery, limits)
    return outcome
