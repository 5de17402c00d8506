"""Issues HTTPS certificates. Unlike peer certificates they use ECDSA P-256, because browsers refuse Ed25519."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shoal.security.certificates import Authority, general_name, issuer_key, key_usage


def make_https_ca(cluster_id: str) -> Authority:
    """Create a self-signed certificate authority for a cluster's HTTPS certificates."""
    key, name = ec.generate_private_key(ec.SECP256R1()), _name(f"shoal HTTPS {cluster_id}"[:64])
    return Authority(*_pem(_builder(name, name, key, is_ca=True).sign(key, SHA256()), key))


def issue_https(authority: Authority, node_id: str, hosts: Iterable[str]) -> tuple[bytes, bytes]:
    """Issue a server certificate for `hosts`, and return the certificate and its key as PEM. Raises ValueError."""
    issuer, signer = (
        x509.load_pem_x509_certificate(authority.certificate),
        load_pem_private_key(authority.key, None),
    )
    if not isinstance(signer, ec.EllipticCurvePrivateKey) or signer.public_key() != issuer.public_key():
        raise ValueError("https-ca-key.pem is not the key of https-ca.pem: restore both from your backup")
    key = ec.generate_private_key(ec.SECP256R1())
    builder = (
        _builder(_name(node_id), issuer.subject, key, is_ca=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(map(general_name, dict.fromkeys(hosts))), critical=False)
        .add_extension(issuer_key(issuer), critical=False)
    )
    return _pem(builder.sign(signer, SHA256()), key)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Return a builder for a certificate that is always valid, because a client on a board may not know the date."""
    return (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(key_usage(signs_certificates=is_ca), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> tuple[bytes, bytes]:
    return certificate.public_bytes(Encoding.PEM), key.private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
    )
