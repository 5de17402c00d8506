"""Chooses the URLs at which a microcontroller reaches the cluster."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_der_x509_certificate, load_pem_x509_certificates
from msgspec.structs import replace

from shoal.base.address import is_loopback
from shoal.client.members import all_tls, is_node_url
from shoal.observe.cluster_view import Cluster
from shoal.system.text_files import read_text
from shoal_host.mp.settings import Settings
from shoal_host.terminal.exits import USAGE, Failure

LOOPBACK_ADVICE: Final = """\
The device has a loopback address for the node. That works only if MicroPython runs on this machine.
For a real device and a service, provision again with --device-url http://ADDRESS:4589, and deploy.
For another node, stop it and let it listen on the network:
  shoal tokens create --role admin --data-dir ./shoal-data > admin.token
  shoald --data-dir ./shoal-data --listen 0.0.0.0:4589
Then provision again with --url http://ADDRESS:4589 --token-file admin.token, and deploy."""
CLOCK_ADVICE: Final = """\
After a power cut the device's clock shows 2000 or 2021, so it may refuse this certificate as not yet valid.
Let your program set the clock, as with ntptime.settime(), or use certificates that are valid from 1970."""


def needs_clock(ca: str) -> bool:
    """Return whether a device must set its clock before it can accept the CA certificate `ca`.

    A device's clock restarts in the year 2000, when the certificate may not be valid yet.
    """
    return load_der_x509_certificate(b64decode(ca)).not_valid_before_utc.year >= 2000


def has_loopback(urls: Sequence[str]) -> bool:
    """Return whether any of the URLs has a loopback host."""
    return any(is_loopback(urlsplit(url).hostname or "") for url in urls)


def scheme_warnings(settings: Settings, node_urls: Sequence[str], ca_file: Path | None) -> list[str]:
    """Warn if a device has addresses for HTTPS, which the node does not serve. The reverse works."""
    other = [url for url in settings.urls if url.startswith("https:")]
    option = " --device-url URL" if settings.host.chosen_urls else ""
    warning = (
        f"{settings.name} sends to {' '.join(other)}, but the node uses HTTP: unless a proxy "
        f"is between them, run `shoal mp provision {settings.name}{option}`, and deploy by cable"
    )
    # On its own board, a service with HTTPS is reached by plain HTTP, and commands then find its `ca_file`.
    has_https = all_tls(node_urls) or (has_loopback(node_urls) and ca_file is not None)
    return [warning] if other and not has_https else []


def cluster_urls(given: Sequence[str], view: Cluster) -> tuple[str, ...]:
    """Return `given` plus the URLs of all non-witness members. Drop loopback URLs unless there are no others."""
    members = [member.url for member in view.members if member.role != "witness" and is_node_url(member.url)]
    # A device has one scheme, which is that of the given URLs. A member with HTTPS serves it both.
    usable = (
        [url for url in members if all_tls([url])]
        if all_tls(given)
        else [url.replace("https:", "http:", 1) for url in members]
    )
    urls = tuple(dict.fromkeys(url.rstrip("/") for url in (*given, *usable)))
    return tuple(url for url in urls if not has_loopback([url])) or urls


def with_addresses(settings: Settings, urls: tuple[str, ...], ca_file: Path | None) -> Settings:
    """Return `settings` updated with `urls` and, for HTTPS, with the CA certificate. Raises Failure."""
    for url in urls:
        if not is_node_url(url) or not url.isascii() or urlsplit(url).path or "[" in url:
            raise Failure(
                f"a device cannot use {url}: give a --device-url like http://192.168.1.7:4589", USAGE
            )
    ca = None
    if any(url.startswith("https:") for url in urls):
        ca = _certificate(ca_file) if ca_file else settings.ca
        if ca is None:
            raise Failure(
                "a device has no built-in certificate authorities: pass the CA certificate with --ca-file",
                USAGE,
            )
    discovery = settings.discovery
    if has_loopback(urls):
        discovery = False  # loopback URLs mean a test on this machine, which must not probe the network
    elif has_loopback(settings.urls):
        # The device had loopback URLs until now, so return to the default, in which discovery is on.
        discovery = None
    return replace(settings, urls=urls, ca=ca, discovery=discovery)


def _certificate(ca_file: Path) -> str:
    try:
        found = load_pem_x509_certificates(read_text(ca_file.read_bytes()).encode())
    except ValueError as error:
        raise Failure(f"{ca_file} contains no certificate: pass a PEM file", USAGE) from error
    usable = [each for each in found if isinstance(each.public_key(), EllipticCurvePublicKey | RSAPublicKey)]
    if not usable:
        raise Failure(
            f"MicroPython cannot use the kind of key in {ca_file}: renew the node's certificate with "
            "`shoal ca issue --browsers`, or set an ECDSA or RSA certificate in http.tls_cert, and pass its CA "
            "certificate with --ca-file",
            USAGE,
        )
    if len(usable) > 1:
        raise Failure(
            f"{ca_file} contains several authorities: pass a file with only the nodes' CA certificate", USAGE
        )
    return b64encode(usable[0].public_bytes(Encoding.DER)).decode()
