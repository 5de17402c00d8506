"""Sends one notification to one target. The code for a protocol is loaded when it is first needed."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading
from concurrent.futures import Future

from shoal.alarms.attempt import Attempt, NotDelivered
from shoal.alarms.targets import Mailbox, Topic, Webhook, lacks_secrets, parse_target
from shoal.alarms.views import Notification

NOT_RESTORED = "a backup does not keep the secrets of a target: set the alarm again with the whole URL"


async def send(url: str, notification: Notification) -> str | None:
    """Try once. Returns None if the target has the notification, else the reason, which contains no secret."""
    if lacks_secrets(url):
        return NOT_RESTORED
    outcome: Future[str | None] = Future()
    outcome.set_running_or_notify_cancel()

    def attempt() -> None:
        try:
            _send_blocking(url, notification)
        except Exception as error:  # noqa: BLE001 - reported; a server's answer must not stop other alarms
            outcome.set_result(_reason(error))
        else:
            outcome.set_result(None)

    # In a pool, dead targets and name servers would hold up other targets, other work, and the end of the process.
    threading.Thread(target=attempt, name="shoal-notify", daemon=True).start()
    return await asyncio.wrap_future(outcome)


def _send_blocking(url: str, notification: Notification) -> None:
    match target := parse_target(url):
        case Webhook():
            from shoal.alarms.webhook import post

            asyncio.run(post(target, notification, Attempt(), ssl.create_default_context()))
        case Topic():
            from shoal.alarms.mqtt import publish

            publish(target, notification, Attempt())
        case Mailbox():
            from shoal.alarms.mail import send_mail

            send_mail(target, notification, Attempt())


def _reason(error: Exception) -> str:
    """The texts of libraries are not used, because they may quote the URL."""
    match error:
        case NotDelivered():
            reason = str(error)
        case TimeoutError():
            reason = "the server did not answer in time"
        case ssl.SSLCertVerificationError():
            reason = f"the server's certificate is not trusted: {error.verify_message}"
        case ssl.SSLError():
            reason = "TLS failed: check the scheme and the port"
        case socket.gaierror():
            reason = "the host name was not found"
        case OSError(errno=int(number)):
            reason = os.strerror(number).lower()
        case _:
            reason = f"the exchange with the server failed ({type(error).__name__})"
    return reason
