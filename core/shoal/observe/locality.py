"""Recognises URLs that mean something else on each board, and so may fail when another member leads."""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Final
from urllib.parse import parse_qs, urlsplit

from msgspec.structs import replace

from shoal.base.findings import Finding

ADVICE: Final = {
    "address": "In a cluster, a loopback address means whichever board is the leader. Let that server listen on "
    "the network, and set the URL again with an address that every board can reach",
    "file": "In a cluster, whichever board is the leader reads the certificate file that the URL names. "
    "Keep it at the same path on every board",
}
_NAMES: Final = ("localhost.localdomain", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback")


def local_parts(url: str) -> list[str]:
    """Return the keys of `ADVICE` that apply to the URL of a connector or of a notification's target."""
    parts = urlsplit(url)
    applies = {
        "address": _is_own((parts.hostname or "").removesuffix(".")),
        "file": not {"ca", "sslrootcert"}.isdisjoint(parse_qs(parts.query)),
    }
    return [key for key in ADVICE if applies[key]]


def _is_own(host: str) -> bool:
    with suppress(OSError, ValueError):
        # Unlike `ip_address`, the resolver accepts short forms such as 127.1.
        address = ip_address(host if ":" in host else socket.inet_aton(host))
        if isinstance(address, IPv6Address):
            address = address.ipv4_mapped or address
        return address.is_loopback or address.is_unspecified
    return host.rpartition(".")[2] == "localhost" or host in _NAMES


def about_url(failure: Finding, url: str) -> Finding:
    """Record in a finding which parts of the failing URL belong to one board."""
    local = local_parts(url)
    return replace(failure, data=failure.data | {"local": local}) if local else failure


def in_cluster(finding: Finding) -> Finding:
    """Begin the remedy with the causes that `about_url` has recorded."""
    advice = [ADVICE[key] for key in finding.data.get("local", ())]
    then = finding.remedy[:1].upper() + finding.remedy[1:]
    return replace(finding, remedy=". ".join([*advice, then])) if advice else finding
