"""Sends one notification to one target. The code for a protocol is loaded when it is first needed."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from typing import Final

from shoal.features.alarms.notify.targets import Mailbox, Topic, Webhook, lacks_secrets, parse_target
from shoal.features.alarms.views import Notification
from shoal.outbound import attempt
from shoal.outbound.attempt import TIMED_OUT, Attempt, NotDelivered, Outcome, verifying_context

NOT_RESTORED = "backups omit a target's secrets: set the alarm again with the full URL"

_OWN_AUTHORITY: Final = "to trust your own authority, start shoald with SSL_CERT_FILE set to its certificate"
# The keys are OpenSSL verification codes: 9 not yet valid, 10 expired, 62 host name mismatch, 64 IP mismatch.
_CERTIFICATE_HINTS: Final = {
    **dict.fromkeys((9, 10), "check the board's date"),
    **dict.fromkeys((62, 64), "use the host name that is in the certificate"),
}


async def send(url: str, notification: Notification) -> str | None:
    """Send a notification once, and return the error message or None. The timeout is short, as a user is waiting."""
    return (await _try(url, notification, frozenset(), Attempt(limit_s=2 * attempt.TIMEOUT_S))).error


async def deliver(url: str, notification: Notification, reached: frozenset[str]) -> Outcome:
    """Make one delivery attempt, with the protocol's normal timeouts. Skip the mail recipients in `reached`."""
    return await _try(url, notification, reached, Attempt())


async def _try(url: str, notification: Notification, reached: frozenset[str], limits: Attempt) -> Outcome:
    if lacks_secrets(url):
        return Outcome("failed", NOT_RESTORED)
    try:
        return await limits.run_in_thread(lambda: _send_blocking(url, notification, reached, limits))
    except Exception as error:  # noqa: BLE001 - one failed send must not stop the other alarms
        return Outcome("failed", reason_for(error))


def _send_blocking(url: str, notification: Notification, reached: frozenset[str], limits: Attempt) -> Outcome:
    match target := parse_target(url):
        case Webhook():
            from shoal.features.alarms.notify.webhook import post

            tls = verifying_context() if url.lower().startswith("https:") else None
            return asyncio.run(post(target, notification, limits, tls))
        case Topic():
            from shoal.outbound.mqtt import publish

            return publish(target, notification, limits)
        case Mailbox():
            from shoal.features.alarms.notify.mail import send_mail

            return send_mail(target, notification, reached, limits)


def reason_for(error: Exception) -> str:
    """Describe a delivery error for the user. Library error messages are avoided, as they may quote the URL."""
    match error:
        case NotDelivered():
            reason = str(error)
        case TimeoutError():
            reason = TIMED_OUT
        case ssl.SSLCertVerificationError():
            reason = f"the server's certificate is not trusted: {error.verify_message}"
            reason = f"{reason.rstrip('.')}; {_CERTIFICATE_HINTS.get(error.verify_code, _OWN_AUTHORITY)}"
        case ssl.SSLError():
            reason = "TLS failed: check the scheme and the port"
        case socket.gaierror(errno=socket.EAI_AGAIN):
            reason = "no name server responded: check the board's network"
        case socket.gaierror():
            reason = "the host name was not found"
        case ConnectionResetError():
            reason = "the server closed the connection: check the scheme and the port"
        case OSError(errno=int(number)):
            reason = os.strerror(number).lower()
        case _:
            reason = f"the exchange with the server failed ({type(error).__name__})"
    return reason
