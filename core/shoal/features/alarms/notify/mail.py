"""Sends a notification as e-mail. All calls block."""

from __future__ import annotations

import io
import re
import smtplib
import socket
import ssl
from contextlib import closing, suppress
from datetime import datetime
from email.message import EmailMessage
from email.policy import SMTP
from typing import Any, Final

from shoal.base.address import is_loopback
from shoal.features.alarms.notify.outcome import Delivery, Outcome
from shoal.features.alarms.notify.targets import Mailbox
from shoal.features.alarms.views import Notification
from shoal.outbound.attempt import TIMED_OUT, Attempt, ExchangeFailed, ResponseTimeout, verifying_context
from shoal.outbound.urls import Server

# `RESPONSE_S` and `CONFIRMATION_S` are the timeouts of RFC 5321, 4.5.3.2. They are long because a client that times out
# too early retries, and so may send the mail twice.
RESPONSE_S: Final = 300.0
CONFIRMATION_S: Final = 600.0
QUIT_S: Final = 1.0

_CLOSING: Final = 421
"""The SMTP code with which a server ends the whole session. It says nothing about a recipient."""
_FULL_NAME: Final = re.compile(r"([a-z0-9]([a-z0-9-]*[a-z0-9])?\.)+(?!(local|localdomain|lan)$)[a-z]{2,}")
_CAUSES: Final = {
    rb"helo|ehlo|greeting": "the server does not accept the board's greeting",
    rb"starttls": "the server requires TLS",
    rb"authenticat|relay": "the server requires a login, or does not relay for this board",
    rb"client host": "the server does not accept mail from the board's address",
    rb"sender": "the server does not accept the address in from=",
    rb"gr[ea]ylist": "the server delays mail from new senders",
    rb"quota|mailbox (is )?full": "the mailbox is full",
}
"""Maps patterns in the text of an SMTP error to explanations for the user.

The server's text is never shown, because it may contain secrets. The failed command does not reveal the cause, because
many servers postpone all rejections until RCPT.
"""


class _Responses(io.RawIOBase):
    """The file from which smtplib reads. It passes each read through the `Attempt`, which enforces the limits."""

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
    """An SMTP client that limits the duration and the response size of one attempt to send an e-mail."""

    def __init__(self, server: Server, attempt: Attempt, **options: Any) -> None:
        self._attempt = attempt
        self.response_s = RESPONSE_S
        # Passing an empty local host name stops smtplib from looking up the board's own name in DNS.
        super().__init__(server.host, server.port, "", timeout=attempt.left_s(), **options)
        if self.sock is not None:
            self.local_hostname = greeting_name(socket.gethostname(), self.sock.getsockname()[0])

    def getreply(self) -> tuple[int, bytes]:
        if self.file is None and self.sock is not None:
            self.file = io.BufferedReader(_Responses(self.sock, self._attempt))
        self._attempt.allow(self.response_s)
        try:
            return super().getreply()
        except ExchangeFailed:
            self.close()  # if this call came from the constructor, the caller has no object to close
            raise


class _LimitedSmtps(_LimitedSmtp, smtplib.SMTP_SSL):
    pass


def greeting_name(host_name: str, address: str) -> str:
    """Return the name to send in EHLO. RFC 5321 allows only a fully qualified name or an address in brackets."""
    if _FULL_NAME.fullmatch(host_name.lower()):
        return host_name
    return f"[IPv6:{address.partition('%')[0]}]" if ":" in address else f"[{address}]"


def transmit(target: Mailbox, delivery: Delivery, attempt: Attempt) -> Outcome:
    """Send to the recipients that have not been reached. Raises ExchangeFailed, OSError."""
    notification, reached, _ = delivery
    try:
        with closing(_connect(target.server, attempt)) as smtp:
            _log_in(smtp, target.server)
            outcome = _transfer(smtp, target, _compose(target, notification).as_bytes(), reached)
            smtp.response_s = QUIT_S
            # The mail is already sent, so an error during QUIT must not cause a retry.
            with suppress(OSError, ExchangeFailed):
                smtp.quit()
            return outcome
    except smtplib.SMTPServerDisconnected:
        raise ExchangeFailed("the server closed the connection: check the scheme and the port") from None
    except smtplib.SMTPResponseException as error:
        raise ExchangeFailed(_refusal("the session", error.smtp_code, error.smtp_error)) from None


def _connect(server: Server, attempt: Attempt) -> _LimitedSmtp:
    if server.tls:
        return _LimitedSmtps(server, attempt, context=verifying_context())
    try:
        return _LimitedSmtp(server, attempt)
    except ResponseTimeout:
        if server.port == smtplib.SMTP_SSL_PORT:
            raise ExchangeFailed(f"{TIMED_OUT}: port {server.port} needs smtps://") from None
        raise


def _log_in(smtp: smtplib.SMTP, server: Server) -> None:
    smtp.ehlo_or_helo_if_needed()
    if not server.tls:
        if smtp.has_extn("starttls"):
            smtp.starttls(context=_starttls_context(server))
            smtp.ehlo_or_helo_if_needed()
        elif server.user and not is_loopback(server.host):
            raise ExchangeFailed("the server offers no STARTTLS, so the password was not sent: try smtps://")
    if not server.user:
        return
    if not smtp.has_extn("auth"):
        raise ExchangeFailed("the server offers no login: remove the user and password, or try port 587")
    if not {"PLAIN", "LOGIN", "CRAM-MD5"} & {*smtp.esmtp_features["auth"].split()}:
        raise ExchangeFailed("the server offers no login with a password (PLAIN, LOGIN or CRAM-MD5)")
    try:
        smtp.login(server.user, server.password)
    except smtplib.SMTPAuthenticationError as error:
        if error.smtp_code // 100 == 4:
            raise ExchangeFailed(
                f"the server cannot check the login at present ({error.smtp_code})"
            ) from None
        raise ExchangeFailed("the server refused the user or the password") from None


def _starttls_context(server: Server) -> ssl.SSLContext:
    if server.user or not is_loopback(server.host):
        return verifying_context()
    # Skip verification: local mail servers usually have a self-signed certificate, and the connection is on loopback.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _transfer(smtp: _LimitedSmtp, target: Mailbox, mail: bytes, reached: frozenset[str]) -> Outcome:
    """Send the mail over an open session. If the server refuses a recipient, the others still receive it."""
    code, text = smtp.mail(target.sender)
    if code // 100 != 2:
        return Outcome("failed", _refusal(f"the sender {target.sender}", code, text))
    accepted = set()
    refusals = []
    deferred = False
    for recipient in (each for each in dict.fromkeys(target.recipients) if each not in reached):
        code, text = smtp.rcpt(recipient)
        if code == _CLOSING:
            raise smtplib.SMTPResponseException(code, text)
        if code // 100 == 2:
            accepted.add(recipient)
        else:
            refusals.append(_refusal(f"the recipient {recipient}", code, text))
            deferred |= code // 100 != 5
    if accepted:
        smtp.response_s = CONFIRMATION_S
        try:
            code, text = smtp.data(mail)
        except ResponseTimeout:
            raise ExchangeFailed(
                "the server did not confirm the mail in time, but may still deliver it"
            ) from None
        if code // 100 != 2:
            return Outcome("refused" if code // 100 == 5 else "failed", _refusal("the mail", code, text))
    error = "; ".join(refusals) or None
    if not accepted and not reached:
        return Outcome("failed", error)
    error = error and f"{error}; the other recipients have the mail"
    return Outcome("partial" if deferred else "delivered", error, reached=frozenset(accepted))


def _refusal(what: str, code: int, text: bytes | str) -> str:
    # smtplib reports -1 for a response that does not begin with a number.
    if code < 0:
        return "the server's response is not valid SMTP: check the scheme and the port"
    # Drop e-mail addresses before searching the response for keywords. Otherwise relay@example.org would match the
    # keyword "relay".
    words = b" ".join(
        word for word in (text.encode() if isinstance(text, str) else text).split() if b"@" not in word
    )
    detail = re.match(rb"[45]\.\d{1,3}\.\d{1,3}\b", words)
    refusal = f"the server {'deferred' if code // 100 == 4 else 'refused'} {what} with {code}"
    refusal += f" {detail[0].decode()}" if detail else ""
    causes = (cause for pattern, cause in _CAUSES.items() if re.search(pattern, words.lower()))
    return f"{refusal}: {cause}" if (cause := next(causes, None)) else refusal


def _compose(target: Mailbox, notification: Notification) -> EmailMessage:
    mail = EmailMessage(SMTP.clone(cte_type="7bit"))
    mail["From"] = target.sender
    mail["To"] = ", ".join(target.recipients)
    # The email package decodes words such as =?utf-8?q?=0A?=, which could inject line breaks into the header.
    mail["Subject"] = notification.text.partition("\n")[0].replace("=?", "= ?")
    mail["Date"] = datetime.fromisoformat(notification.time)
    mail["Message-ID"] = f"<{notification.id}@{target.sender.partition('@')[2]}>"
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(
        f"{notification.text}\n\n{notification.description}\nStore: {notification.store}\nTime: {notification.time}\n"
    )
    return mail
