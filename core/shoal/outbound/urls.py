"""Parses the URLs of other systems, and hides the secrets in them. No error message quotes a URL."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote, urlsplit

HIDDEN: Final = "***"

_HOST: Final = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?|[0-9a-f:.]*:[0-9a-f:.]*", re.ASCII)
ESCAPE: Final = "in a password, write / as %2F, ? as %3F, # as %23 and @ as %40"


class Server(NamedTuple):
    """A server's address and credentials. `tls` means that the connection uses TLS from the start."""

    host: str
    port: int
    tls: bool
    user: str
    password: str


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
    # A final `s` means TLS only if the scheme also exists without it, as with `mqtts` and `mqtt`.
    tls = parts.scheme.endswith("s") and parts.scheme[:-1] in ports
    return Server(host, port or ports[parts.scheme], tls, *login)


def hide_secrets(url: str) -> str:
    """Return the valid URL `url` with its credentials replaced by `***`.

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
