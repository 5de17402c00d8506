"""Parses the URLs of notification targets. No error message quotes a URL."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit

from shoal.outbound.urls import ESCAPE, Server, parse_server

_ADDRESS: Final = re.compile(r"[A-Za-z0-9_+'-]+(\.[A-Za-z0-9_+'-]+)*@[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*")


class Topic(NamedTuple):
    """A topic of an MQTT broker."""

    server: Server
    name: str


class Mailbox(NamedTuple):
    """An e-mail target: the SMTP server, the sender and the recipients."""

    server: Server
    sender: str
    recipients: list[str]


class Scheme(NamedTuple):
    """How the targets of a URL scheme are read and reached.

    `module` names the module in this package whose `transmit` sends to a parsed target. `room` is how long a message
    for people may be. It is 0 if programs read the messages, and None if that depends on the service.
    """

    port: int
    parse: Callable[[Server, str], str | Topic | Mailbox]
    module: str
    room: int | None


def scheme_of(url: str) -> Scheme:
    """Return the scheme of a valid target."""
    return _SCHEMES[urlsplit(url).scheme]


def parse_target(url: str) -> str | Topic | Mailbox:
    """Parse the URL of a notification target. A webhook stays its URL. Raises ValueError."""
    server = parse_server(url, {name: each.port for name, each in _SCHEMES.items()})
    return scheme_of(url).parse(server, url)


def _topic(server: Server, url: str) -> Topic:
    parts = urlsplit(url)
    name = unquote(parts.path[1:])
    if "@" in parts.path:  # probably part of an unescaped password, which must not be shown as the topic
        raise ValueError(f"write @ in a topic as %40; {ESCAPE}")
    if parts.query or not name or not name.isprintable() or {"+", "#"} & {*name}:
        raise ValueError("write mqtt://HOST/TOPIC, with a topic that has no wildcards")
    return Topic(server, name)


def _mailbox(server: Server, url: str) -> Mailbox:
    parts = urlsplit(url)
    # Keep + literal, because it is valid in e-mail addresses and `parse_qs` would decode it as a space.
    query = parse_qs(parts.query.replace("+", "%2B"), keep_blank_values=True)
    if parts.path not in {"", "/"} or query.keys() != {"from", "to"} or len(query["from"]) > 1:
        raise ValueError("write smtp://HOST:PORT?from=ADDRESS&to=ADDRESS,ADDRESS")
    sender = query["from"][0]
    recipients = ",".join(query["to"]).split(",")
    if not all(map(_ADDRESS.fullmatch, [sender, *recipients])):
        raise ValueError("from= and to= must be plain addresses, such as ada@example.org")
    if not (server.user + server.password).isascii():
        raise ValueError("the user and password for a mail server must be ASCII")
    return Mailbox(server, sender, recipients)


_SCHEMES: Final = {
    "http": Scheme(80, lambda _, url: url, "webhook", None),
    "https": Scheme(443, lambda _, url: url, "webhook", None),
    "mqtt": Scheme(1883, _topic, "mqtt", 0),
    "mqtts": Scheme(8883, _topic, "mqtt", 0),
    "smtp": Scheme(25, _mailbox, "mail", 100_000),
    "smtps": Scheme(465, _mailbox, "mail", 100_000),
}
