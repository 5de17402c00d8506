"""Sends a notification as e-mail. It blocks."""

from __future__ import annotations

import io
import smtplib
import socket
import ssl
from contextlib import closing, suppress
from datetime import datetime
from email.message import EmailMessage
from email.policy import SMTP
from typing import Any

from shoal.alarms.attempt import Attempt, NotDelivered
from shoal.alarms.targets import Mailbox, Server
from shoal.alarms.views import Notification
from shoal.base.address import is_loopback


class _Answers(io.RawIOBase):
    def __init__(self, connection: socket.socket, attempt: Attempt) -> None:
        self._connection = connection
        self._attempt = attempt

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        received = self._attempt.receive(self._connection, len(buffer))
        buffer[: len(received)] = received
        return len(received)


class _LimitedSmtp(smtplib.SMTP):
    """Reads within the limits of an attempt. By itself, smtplib collects the lines of an answer without end."""

    def __init__(self, server: Server, attempt: Attempt, **options: Any) -> None:
        self._attempt = attempt
        super().__init__(server.host, server.port, socket.gethostname(), timeout=attempt.left_s(), **options)

    def getreply(self) -> tuple[int, bytes]:
        if self.file is None and self.sock is not None:
            self.file = io.BufferedReader(_Answers(self.sock, self._attempt))
        try:
            return super().getreply()
        except NotDelivered:
            self.close()  # the greeting is read by the constructor, so the caller could not
            raise


class _LimitedSmtps(_LimitedSmtp, smtplib.SMTP_SSL):
    pass


def send_mail(target: Mailbox, notification: Notification, attempt: Attempt) -> None:
    """Succeeds when the server has taken the mail for all recipients. Raises NotDelivered, OSError."""
    server, tls = target.server, ssl.create_default_context()
    try:
        smtp = _LimitedSmtps(server, attempt, context=tls) if server.tls else _LimitedSmtp(server, attempt)
        with closing(smtp):
            _log_in(smtp, server, tls)
            _require(smtp.mail(target.sender), f"the sender {target.sender}")
            # All recipients or none: otherwise each retry would reach the accepted ones again.
            for recipient in target.recipients:
                _require(smtp.rcpt(recipient), f"the recipient {recipient}")
            _require(smtp.data(_compose(target, notification).as_bytes()), "the mail")
            with suppress(OSError, NotDelivered):  # the mail is delivered, and must not be sent again
                smtp.quit()
    except smtplib.SMTPAuthenticationError:
        raise NotDelivered("the server refused the user or the password") from None
    except smtplib.SMTPResponseException as error:
        raise NotDelivered(f"the server answered {error.smtp_code}") from None


def _log_in(smtp: smtplib.SMTP, server: Server, tls: ssl.SSLContext) -> None:
    smtp.ehlo_or_helo_if_needed()
    if not server.tls:
        if smtp.has_extn("starttls"):
            smtp.starttls(context=tls)
            smtp.ehlo_or_helo_if_needed()
        elif server.user and not is_loopback(server.host):
            raise NotDelivered("the server offers no STARTTLS, so the password was not sent: try smtps://")
    if server.user:
        smtp.login(server.user, server.password)


def _require(reply: tuple[int, bytes], what: str) -> None:
    if reply[0] // 100 != 2:
        raise NotDelivered(f"the server refused {what} with {reply[0]}")


def _compose(target: Mailbox, notification: Notification) -> EmailMessage:
    mail = EmailMessage(SMTP.clone(cte_type="7bit"))
    mail["From"] = target.sender
    mail["To"] = ", ".join(target.recipients)
    # The library decodes words such as =?utf-8?q?=0A?=, which would bring line breaks into the header.
    mail["Subject"] = notification.text.replace("=?", "= ?")
    mail["Date"] = datetime.fromisoformat(notification.time)
    mail["Message-ID"] = f"<{notification.id}@{target.sender.partition('@')[2]}>"
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(
        f"{notification.text}\n\n{notification.description}\nStore: {notification.store}\nTime: {notification.time}\n"
    )
    return mail
