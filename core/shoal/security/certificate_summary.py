"""Summarises a certificate for display, and compares it with the address that a member advertises."""

from __future__ import annotations

from typing import Literal
from urllib.parse import urlsplit

import msgspec

from shoal.base.findings import Finding
from shoal.base.installation import fitting

Use = Literal["https", "cluster"]


class CertificateSummary(msgspec.Struct, frozen=True):
    """A certificate that the node shows to clients (`https`) or to other nodes (`cluster`).

    `names` are the host names and addresses that it is valid for, and `sha256` is its fingerprint in hexadecimal.
    """

    use: Use
    subject: str
    issuer: str
    names: list[str]
    not_after: str
    sha256: str


def summarize(use: Use, pem: bytes) -> CertificateSummary:
    """Describe the first certificate of a PEM file. Blocks. Raises ValueError."""
    # Imported here, because a node without certificates should not spend memory on this package.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    certificate = x509.load_pem_x509_certificate(pem)
    return CertificateSummary(
        use=use,
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        names=[
            str(name.value)
            for extension in certificate.extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
            for name in extension.value
            if isinstance(name, x509.DNSName | x509.IPAddress)
        ],
        not_after=certificate.not_valid_after_utc.strftime("%Y-%m-%dT%H:%M:%SZ"),
        sha256=certificate.fingerprint(hashes.SHA256()).hex(),
    )


def of_advertised(url: str, pem: bytes) -> list[Finding]:
    """Report a member whose certificate does not cover the URL that it gives to clients. Blocks."""
    try:
        summary = summarize("https", pem)
    except ValueError:  # OpenSSL serves encodings that `cryptography` refuses, which `/v1/board` logs
        return []
    host = urlsplit(url).hostname or ""
    names = summary.names or [each[3:] for each in summary.subject.split(",") if each.startswith("CN=")]
    if {host, f"*.{host.partition('.')[2]}"} & {name.lower() for name in names}:
        return []
    what = f"clients cannot fail over to {url}, because its certificate covers only {', '.join(names)}"
    renew = f"Renew it with its own authority, as in `shoal ca issue NAME --host {host} --to TLS_DIR`"
    remedy = fitting(
        f"{renew}, or start the node with --advertise HOST:PORT for a covered host",
        service=f"{renew}, or set SHOAL_ADVERTISE=HOST:PORT in /etc/shoal/shoald.env and restart the service",
        card="Run `shoal provision` on its card again",
    )
    return [Finding("certificate-host", "warning", what, remedy)]
