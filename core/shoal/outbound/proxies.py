"""Chooses the proxy for an HTTP request from the usual variables, such as `HTTPS_PROXY`."""

# aiohttp's `trust_env` is no substitute. It ignores `ALL_PROXY` and the networks in `NO_PROXY`, sends requests for the
# LAN to the proxy, and adds logins from `.netrc`.

from __future__ import annotations

import socket
import threading
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from shoal.base.address import is_local_name, join_address
from shoal.outbound.attempt import ExchangeFailed
from shoal.outbound.urls import ESCAPE, Server, parse_server

LOOKUP_S: Final = 2.0
"""How long to wait for a name's addresses. Behind a proxy, often no name server responds for public names."""

_PORTS: Final = {"http": 80, "https": 443}
# `is_private` would include the ranges for documentation and benchmarks, and leave out the one that VPNs use.
_LAN: Final = (
    *map(ip_network, ("0.0.0.0/32", "127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")),
    *map(ip_network, ("169.254.0.0/16", "100.64.0.0/10", "::/127", "fc00::/7", "fe80::/10")),
)


class Proxy(NamedTuple):
    """A proxy, and the variable that names it. Only `server` has its login."""

    server: Server
    variable: str

    @property
    def url(self) -> str:
        """The proxy's URL without the login."""
        return (
            f"{'https' if self.server.tls else 'http'}://{join_address(self.server.host, self.server.port)}"
        )

    def __str__(self) -> str:
        return f"the proxy {self.url} in {self.variable}"


def proxy_for(url: str, environ: Mapping[str, str]) -> Proxy | None:
    """Return the proxy for a valid URL, or None to connect directly. Blocks for `LOOKUP_S` at most.

    Raises ExchangeFailed if the proxy's URL is not valid.
    """
    parts = urlsplit(url)
    host = (parts.hostname or "").removesuffix(".")
    variable = _first_set(environ, f"{parts.scheme}_proxy", "all_proxy")
    exempt = environ.get(_first_set(environ, "no_proxy"), "").lower().replace(",", " ").split()
    if not variable or any(_covers(entry, host) for entry in exempt) or _is_on_lan(host):
        return None
    return Proxy(_parse(variable, environ[variable].strip()), variable)


def _first_set(environ: Mapping[str, str], *names: str) -> str:
    """Return the first variable that is not empty, or "". As in curl, a name in lower case comes first."""
    return next((each for name in names for each in (name, name.upper()) if environ.get(each)), "")


def _parse(variable: str, url: str) -> Server:
    url = url if "://" in url else f"http://{url}"
    with suppress(ValueError):
        server = parse_server(url, _PORTS)
        # If the password has a bare / or ?, its beginning would pass for the port, which errors show.
        if "@" not in urlsplit(url).path + urlsplit(url).query and ":" not in server.user:
            return server
    raise ExchangeFailed(
        f"the proxy in {variable} cannot be used: write http://HOST:PORT or https://HOST:PORT, with USER:PASSWORD@ "
        f"before the host if it needs a login; {ESCAPE}"
    )


def _covers(entry: str, host: str) -> bool:
    """Return whether an entry of `NO_PROXY` is `*`, a network with the address `host`, or a domain with that name."""
    if entry == "*":
        return True
    if (address := _address(host)) is None:
        return f".{host}".endswith(f".{entry.removeprefix('*.').strip('.')}")
    with suppress(ValueError):
        return address in ip_network(entry.strip("[]"), strict=False)
    return False


def _is_on_lan(host: str) -> bool:
    if address := _address(host):
        return any(address in network for network in _LAN)
    # One address is enough, because a machine on the LAN may have a public IPv6 address too.
    return is_local_name(host) or any(map(_is_on_lan, _look_up(host)))


def _address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return (address.ipv4_mapped if isinstance(address, IPv6Address) else None) or address


def _look_up(name: str) -> list[str]:
    """Return the addresses of a name, or none if they are not known within `LOOKUP_S`."""
    found: list[str] = []

    def ask() -> None:
        with suppress(OSError):
            found.extend(str(each[4][0]) for each in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM))

    thread = threading.Thread(target=ask, name="shoal-outbound", daemon=True)
    thread.start()
    thread.join(LOOKUP_S)
    return found
