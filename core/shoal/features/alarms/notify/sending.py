"""Sends one notification to one target. The code for a protocol is loaded when it is first needed."""

from __future__ import annotations

import asyncio

from shoal.features.alarms.notify.outcome import Outcome
from shoal.features.alarms.notify.targets import Topic, Webhook, parse_target
from shoal.features.alarms.views import Notification
from shoal.outbound import attempt
from shoal.outbound.attempt import Attempt, reason_for, verifying_context
from shoal.outbound.urls import lacks_secrets

NOT_RESTORED = "backups omit a target's secrets: set the alarm again with the full URL"


async def send(url: str, notification: Notification | None) -> str | None:
    """Send a notification once, or a heartbeat for None, and return the error message. The timeout is short."""
    return (await _try(url, notification, frozenset(), Attempt(limit_s=2 * attempt.TIMEOUT_S))).error


async def deliver(url: str, notification: Notification, reached: frozenset[str]) -> Outcome:
    """Make one delivery attempt, with the protocol's normal timeouts. Skip the mail recipients in `reached`."""
    return await _try(url, notification, reached, Attempt())


async def _try(
    url: str, notification: Notification | None, reached: frozenset[str], limits: Attempt
) -> Outcome:
    if lacks_secrets(url):
        return Outcome("failed", NOT_RESTORED)
    try:
        return await limits.run_in_thread(lambda: _send_blocking(url, notification, reached, limits))
    except Exception as error:  # noqa: BLE001 - one failed send must not stop the other alarms
        return Outcome("failed", reason_for(error))


def _send_blocking(
    url: str, notification: Notification | None, reached: frozenset[str], limits: Attempt
) -> Outcome:
    target = parse_target(url)
    if notification is None or isinstance(target, Webhook):
        from shoal.features.alarms.notify.webhook import request

        tls = verifying_context() if url.lower().startswith("https:") else None
        return asyncio.run(request(url, notification, limits, tls))
    if isinstance(target, Topic):
        from shoal.features.alarms.notify.mqtt import publish

        return publish(target, notification, limits)
    from shoal.features.alarms.notify.mail import send_mail

    return send_mail(target, notification, reached, limits)
