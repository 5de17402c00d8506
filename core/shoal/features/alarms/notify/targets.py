"""Parses the URLs of notification targets, and hides the secrets in them. No error message quotes a URL."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import SplitResult, parse_qs, unquote, urlsplit

HIDDEN: Final = "***"

_PORTS: Final = {"http": 80, "https": 443, "mqtt": 1883, "mqtts": 8883, "smtp": 25, "smtps": 465}
_ADDRESS: Final = re.compile(r"[A-Za-z0-9_+'-]+(\.[A-Za-z0-9_+'-]+)*@[A-Za-z0-9-]+(\.[A-Za-z0-9-]+)*")
_HOST: Final = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?|[0-9a-f:.]*:[0-9a-f:.]*", re.ASCII)
ESCAPE: Final = "in a password, write / as %2F, ? as %3F, # as %23 and @ as %40"


class Server(NamedTuple):
    """A server's address and credentials. `tls` means that the connection uses TLS from the start."""

    host: str
    port: int
    tls: bool
    user: str
    password: str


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


def parse_server(url: str, ports: Mapping[str, int]) -> Server:
    """Parse a URL's address and credentials. `ports` maps the allowed schemes to default ports. Raises ValueError."""
    if not url.isprintable() or " " in url or "#" in url:
        raise ValueError(f"a URL must not contain spaces, control characters or #; {ESCAPE}")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise ValueError(f"the host or port of the URL is not valid; {ESCAPE}") from None
    if parts.scheme not in ports or not _HOST.fullmatch(host := parts.hostname or ""):
        raise ValueError(f"the URL must begin with one of {', '.join(ports)}, followed by :// and a host")
    login = unquote(parts.username or ""), unquote(parts.password or "")
    tls = parts.scheme.endswith("s") and parts.scheme[:-1] in ports
    return Server(host, port or ports[parts.scheme], tls, *login)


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


def hide_secrets(url: str) -> str:
    """Return the valid notification URL `url` with its credentials replaced by `***`.

    A webhook's path and query are replaced too.
    """
    parts = urlsplit(url)
    _, at, host = parts.netloc.rpartition("@")
    if at:
        parts = parts._replace(netloc=f"{HIDDEN}@{host}")
    if parts.scheme.startswith("http") and (parts.path.strip("/") or parts.query):
        parts = parts._replace(path=f"/{HIDDEN}", query="")
    return parts.geturl()


def lacks_secrets(url: str) -> bool:
    """Return whether a valid URL has `***` in place of its credentials or path, as after `hide_secrets`."""
    parts = urlsplit(url)
    return parts.username == HIDDEN or parts.path == f"/{HIDDEN}"
