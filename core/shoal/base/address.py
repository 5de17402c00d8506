"""Parses and formats `HOST:PORT` addresses, and recognises loopback hosts and local names."""

from __future__ import annotations

import ipaddress
import re
from typing import Final

_LOCAL_DOMAINS: Final = (".local", ".localhost", ".localdomain", ".lan", ".home", ".home.arpa", ".internal")


def split_address(text: str) -> tuple[str, int]:
    """Split `HOST:PORT` or `[IPV6]:PORT` into host and port. Raises ValueError."""
    host, colon, port = text.rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    host = host[1:-1] if bracketed else host
    known = bracketed or ":" not in host
    if not (colon and host and known and re.fullmatch(r"[0-9]{1,5}", port) and int(port) < 65536):
        raise ValueError("write HOST:PORT, with a port from 0 to 65535 and any IPv6 host in brackets")
    return host, int(port)


def join_address(host: str, port: int) -> str:
    """Format `HOST:PORT`, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether `host` is a loopback address or `localhost`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_local_name(name: str) -> bool:
    """Whether public DNS cannot have a host of this name."""
    return "." not in name or name.lower().endswith(_LOCAL_DOMAINS)
