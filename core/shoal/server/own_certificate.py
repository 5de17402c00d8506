"""Keeps the certificate of a node with `http.tls = "auto"` valid for the addresses at which clients reach it."""

from __future__ import annotations

import asyncio
import logging
import ssl
from ipaddress import ip_address

from shoal.base.address import is_loopback, split_address
from shoal.config import Config
from shoal.errors import ConfigError
from shoal.http.tls import load_certificate
from shoal.peers.addresses import ipv6_addresses, machine_hosts
from shoal.security.host_names import is_host_name
from shoal.security.own_authority import Issued, provide_certificate
from shoal.system.node_files import OWN_CERTIFICATE_FILE

_log = logging.getLogger("shoal.keys")


def hosts_for(config: Config) -> tuple[str, ...]:
    """Return the names and addresses that the node's certificate must have from the start. Blocks."""
    hosts = ["localhost", "127.0.0.1", "::1"]
    for address in filter(None, (config.advertise, config.listen)):
        host = split_address(address)[0]
        try:
            hosts += [] if (ip := ip_address(host.partition("%")[0])).is_unspecified else [str(ip)]
        except ValueError:
            hosts += filter(is_host_name, [host])
    # A browser that is given the host name may choose any of these, which must not change the printed fingerprint.
    of_ipv6 = ipv6_addresses() if split_address(config.listen)[0] == "::" else ()
    return tuple(dict.fromkeys((*hosts, *machine_hosts(), *of_ipv6)))


class OwnCertificate:
    """The certificate that the node signs for itself. The constructor blocks, and raises ConfigError and OSError."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._lock = asyncio.Lock()
        self._last_error = ""
        self._issued: Issued
        self._context: ssl.SSLContext
        try:
            self._renew(*hosts_for(config))
        except OSError:
            # A full disk must not keep a node with a new address from starting. `context_for` tries again.
            self._renew()

    @property
    def pem(self) -> bytes:
        """The certificate that is in use."""
        return self._issued.certificate.encode()

    async def context_for(self, address: str) -> ssl.SSLContext:
        """Return the context for a client that has connected to `address`, which is one of this machine's."""
        # A local user could otherwise cause millions of renewals, one for each loopback address.
        if address not in self._issued.hosts and not is_loopback(address):
            async with self._lock:
                await self._cover(address)
        return self._context

    async def _cover(self, address: str) -> None:
        if address in self._issued.hosts:
            return
        try:
            await asyncio.to_thread(lambda: self._renew(address, *hosts_for(self._config)))
        except (ConfigError, OSError) as error:
            if str(error) != self._last_error:
                _log.error(
                    "clients at %s refuse the certificate, which cannot be renewed: %s", address, error
                )
            self._last_error = str(error)
        else:
            self._last_error = ""
            _log.info(
                "the certificate now covers %s, and has the SHA-256 %s", address, self._issued.fingerprint
            )

    def _renew(self, *hosts: str) -> None:
        issued = provide_certificate(self._config.data_dir, hosts)
        file = self._config.data_dir / OWN_CERTIFICATE_FILE
        self._context = load_certificate(file, file)
        self._issued = issued
