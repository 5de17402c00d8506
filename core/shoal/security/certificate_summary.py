"""Summarises a certificate for display."""

from __future__ import annotations

from typing import Literal

import msgspec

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
