"""Parses the URLs of notification targets. No error message quotes a URL."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import SplitResult, parse_qs, unquote, urlsplit

from shoal.outbound.urls import ESCAPE, Server, parse_server

_PORTS: Final = {"http": 80, "https": 443, "mqtt": 1883, "mqtts": 8883, "smtp": 25, "smtps": 465}
_ADDRESS: Final = re.compile(r"[A-Za-z0-9_+'-]+(\.[A-Za-z0-9_+'-]+)*@[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*")


class Webhook(NamedTuple):
    """A URL to post to."""

    url: str


class Topic(NamedTuple):
    """A topic of an MQTT broker."""

    server: Server
    name: str


class Mailbox(NamedTuple):
    """An e-mail target: the SMTP server, the sender and the recipients."""

    server: Server
    sender: str
    recipients: list[str]


Target = Webhook | Topic | Mailbox


def parse_target(url: str) -> Target:
    """Parse the URL of a notification target. Raises ValueError."""
    server, parts = parse_server(url, _PORTS), urlsplit(url)
    if parts.scheme.startswith("http"):
        return Webhook(url)
    return _topic(server, parts) if parts.scheme.startswith("mqtt") else _mailbox(server, parts)


def _topic(server: Server, parts: SplitResult) -> Topic:
    name = unquote(parts.path[1:])
    if "@" in parts.path:  # probably part of an unescaped password, which must not be shown as the topic
        raise ValueError(f"write @ in a topic as %40; {ESCAPE}")
    if parts.query or not name or not name.isprintable() or {"+", "#"} & {*name}:
        raise ValueError("write mqtt://HOST/TOPIC, with a topic that has no wildcards")
    return Topic(server, name)


def _mailbox(server: Server, parts: SplitResult) -> Mailbox:
    # Keep + literal, because it is valid in e-mail addresses and `parse_qs` would decode it as a space.
    query = parse_qs(parts.query.replace("+", "%2B"), keep_blank_values=True)
    if parts.path not in {"", "/"} or query.keys() != {"from", "to"} or len(query["from"]) > 1:
        raise ValueError("write smtp://HOST:PORT?from=ADDRESS&to=ADDRESS,ADDRESS")
    sender, recipients = query["from"][0], ",".join(query["to"]).split(",")
    if not all(map(_ADDRESS.fullmatch, [sender, *recipients])):
        raise ValueError("from= and to= must be plain addresses, such as ada@example.org")
    if not (server.user + server.password).isascii():
        raise ValueError("the user and password for a mail server must be ASCII")
    return Mailbox(server, sender, recipients)
