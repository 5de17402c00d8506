"""Where this node can be reached: the addresses of its network interfaces."""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.address import is_loopback, join_address, split_address
from shoal.security.host_names import is_host_name, own_hosts

ADDRESSES_MAX: Final = 8
"""The maximum number of addresses that are announced or stored for one node."""
_IPV4: Final = 4
_ROUTES: Final = Path("/proc/net/route")


def interface_addresses() -> list[str]:
    """The IPv4 addresses of all interfaces, including loopback. Interfaces with a default route come first."""
    try:
        routes = _ROUTES.read_text()
    except OSError:  # not Linux
        routes = ""
    return in_order([(name, ip) for name, ip in _interface_ips() if isinstance(ip, str)], routes)


def machine_hosts() -> tuple[str, ...]:
    """Return this machine's host names and addresses, which a certificate must list for HTTPS clients."""
    name = socket.gethostname()
    # mDNS uses only the first label of a full name.
    names = (*own_hosts(name.partition(".")[0]), name) if is_host_name(name) else ()
    return (*names, *interface_addresses()[:ADDRESSES_MAX])


def in_order(found: Iterable[tuple[str, str]], routes: str) -> list[str]:
    """Return the addresses in `found`, starting with interfaces that have a default route in the table `routes`.

    The other interfaces are often container networks, which other machines cannot reach.
    """
    rows = [line.split() for line in routes.splitlines()]
    # A row begins with the interface and the destination, which is all zeros for a default route.
    with_router = {row[0] for row in rows if row[1:2] == ["00000000"]}
    return [ip for _, ip in sorted((name not in with_router, ip) for name, ip in found)]


def ipv6_addresses() -> list[str]:
    """The IPv6 addresses of all interfaces, including loopback."""
    return sorted(ip[0] for _, ip in _interface_ips() if not isinstance(ip, str))


def _interface_ips() -> list[tuple[str, str | tuple[str, int, int]]]:
    import ifaddr  # imported late, because only a cluster and HTTPS need it

    return [(adapter.name, ip.ip) for adapter in ifaddr.get_adapters() for ip in adapter.ips]


def reachable_addresses(host: str, port: int) -> tuple[str, ...]:
    """Return the addresses to advertise for a socket bound to `host`. A wildcard host gives the LAN addresses.

    A node without a LAN advertises its loopback address, so that nodes on one machine find each other.
    """
    address = ipaddress.ip_address(host)
    if not address.is_unspecified:
        return (join_address(host, port),)
    texts = [*interface_addresses(), *(ipv6_addresses() if ":" in host else ())]
    found = [ip for ip in map(ipaddress.ip_address, texts) if ip.version == _IPV4 or not ip.is_link_local]
    # A link-local address comes last. It may be the only way to a board whose lease has expired.
    chosen = sorted((ip for ip in found if not ip.is_loopback), key=lambda ip: ip.is_link_local) or found
    return tuple(join_address(str(ip), port) for ip in chosen[:ADDRESSES_MAX])


def reachable_urls(url: str) -> list[str]:
    """The URLs to advertise to clients for a server that listens at `SCHEME://HOST:PORT`."""
    scheme, _, address = url.partition("://")
    host, port = split_address(address)
    return [f"{scheme}://{each}" for each in reachable_addresses(host, port)]


class Advertised(msgspec.Struct, frozen=True):
    """The addresses that this node advertises: `addresses` to peers and `url` to clients."""

    addresses: tuple[str, ...]
    url: str

    @property
    def is_local(self) -> bool:
        """Whether all addresses are loopback addresses."""
        return all(is_loopback(split_address(address)[0]) for address in self.addresses)


def find_advertised(
    peer: tuple[str, int], url: str, *, advertise: str | None = None, advertise_peer: str | None = None
) -> Advertised:
    """Return the addresses to advertise for a node that listens for peers at `peer` and for clients at `url`.

    `advertise_peer` overrides the address for peers, and `advertise` the address for clients.
    """
    addresses = reachable_addresses(*peer) if advertise_peer is None else (advertise_peer,)
    return Advertised(addresses, advertised_url(url, advertise))


def advertised_url(url: str, advertise: str | None) -> str:
    """Return the URL that clients should use for a node that listens at `url`, or "" if there is none.

    If `advertise` is given, it replaces the host and port.
    """
    if url and advertise:
        return f"{url.partition('://')[0]}://{advertise}"
    return next(iter(reachable_urls(url)), "") if url else ""
