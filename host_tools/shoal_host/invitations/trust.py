"""Checks that an authority is the cluster's, and collects the certificates that clients need."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from shoal.base import timeouts
from shoal.base.address import join_address, split_address
from shoal.base.transports import abort
from shoal.client.http_request import tls_context_for
from shoal.errors import ConfigError
from shoal.observe.cluster_view import Cluster
from shoal.security.authority import IF_LOST, Authorities
from shoal.security.certificates import fingerprint
from shoal.security.identity import CA_FILE, NO_CHECK_TIME
from shoal.security.own_authority import OwnAuthority
from shoal.system.durable import write_durably
from shoal.system.tls import client_context
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note

CLIENTS_FILE: Final = "clients.pem"
"""The certificates that clients trust. It is separate from `ca.pem`, whose authorities may sign for members."""


async def require_own_authority(view: Cluster, authority: Authorities, ca_dir: Path) -> None:
    """Raise ConfigError unless the members and a node of this authority would accept each other."""
    tls = await asyncio.to_thread(tls_context_for, ca_dir / CA_FILE)
    tls.check_hostname = False
    addresses = [address for each in view.members if each.alive for address in each.addresses]
    refusals = await asyncio.gather(*(_refusal(address, tls) for address in addresses))
    # A firewall may keep this machine from the peer ports. A refusal of "" means that a certificate was accepted.
    is_verified = "" in refusals
    is_unlisted = fingerprint(authority.signing.certificate).hex() not in view.authorities
    if is_unlisted or (any(refusals) and not is_verified):
        raise ConfigError(
            "--ca-dir",
            f"{ca_dir} is not the authority that the members use, although it has their cluster's name: "
            f"pass a current copy of the first board's shoal-ca. {IF_LOST}",
        )


async def is_in_use(authority: OwnAuthority, urls: Sequence[str]) -> bool:
    """Return whether `authority` has signed the certificate at any of these HTTPS URLs."""
    tls = client_context(cadata=authority.certificate)
    tls.check_hostname = False
    return "" in await asyncio.gather(*(_refusal(_address_of(url), tls) for url in urls))


def _address_of(url: str) -> str:
    parts = urlsplit(url)
    return join_address(parts.hostname or "", parts.port or 443)


def trusted_by_clients(ca_dir: Path, others: Sequence[Path]) -> str:
    """Return the certificates of the authority, those collected earlier, and those in `others`. Blocks."""
    own = _certificates(ca_dir / CA_FILE)
    file = ca_dir / CLIENTS_FILE
    earlier = _certificates(file) if file.exists() else []
    # The file begins with the authority's own certificates. If they differ, it is from before a rotation and is
    # dropped, because it would keep the retired authority trusted.
    kept = earlier if earlier[: len(own)] == own else own
    added = [each for other in others for each in _certificates(other)]
    return "\n".join(dict.fromkeys(kept + added)) + "\n"


async def name_clients_file(view: Cluster, ca_dir: Path, trusted: str) -> None:
    """Store the `trusted` certificates in one file, name it, and try it on each running member."""
    file = ca_dir / CLIENTS_FILE
    await asyncio.to_thread(write_durably, file, trusted.encode(), mode=0o644)
    note(f"to verify all members, clients need a copy of {file}, which is not secret")
    tls = await asyncio.to_thread(tls_context_for, file)
    for url in (each.url for each in view.members if each.alive):
        if url.startswith("https:") and (why := await _refusal(_address_of(url), tls)):
            remedy = "If its authority is missing, append that to the file. Otherwise see `shoal status`"
            note(one_line(f"warning: that file does not verify {url} yet: {why.rstrip('.')}. {remedy}"))


def _certificates(file: Path) -> list[str]:
    """Return only the certificates of a PEM file, which may also hold a key."""
    return re.findall(f"{ssl.PEM_HEADER}[^-]+{ssl.PEM_FOOTER}", file.read_text("ascii", "ignore"))


async def _refusal(address: str, tls: ssl.SSLContext) -> str | None:
    """Return why `tls` refuses a server's certificate: "" if it accepts it, and None without a response."""
    tls.verify_flags |= ssl.VerifyFlags(NO_CHECK_TIME)
    try:
        async with asyncio.timeout(timeouts.SHORT.probe_ms / 1000):
            _, writer = await asyncio.open_connection(*split_address(address), ssl=tls)
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except OSError:
        return None
    abort(writer.transport)
    return ""
