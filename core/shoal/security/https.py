"""Creates HTTPS certificates. Unlike peer certificates they use ECDSA P-256, because browsers refuse Ed25519.

They have an authority of their own, whose certificate may stand beside the cluster's in `ca.pem`. Nodes do not trust it
for their peers. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shoal.security.certificates import (
    HTTPS_PREFIX,
    Authority,
    CertificateError,
    check_signed_by,
    general_name,
    https_roots,
    issuer_key,
    key_usage,
)


def make_https_ca(cluster_id: str) -> Authority:
    """Create a self-signed certificate authority for a cluster's HTTPS certificates."""
    key = ec.generate_private_key(ec.SECP256R1())
    cluster = x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id)
    name = x509.Name([cluster, *_name(f"{HTTPS_PREFIX}{cluster_id}"[:64])])
    # Earlier releases require every authority in `ca.pem` to name the cluster, and trust them all for peers. This
    # constraint makes their TLS library refuse each certificate of this authority that names a node. It is not
    # critical, because MicroPython refuses critical extensions that it does not know.
    no_nodes = x509.NameConstraints(None, [x509.UniformResourceIdentifier(cluster_id)])
    builder = _builder(name, name, key.public_key(), is_ca=True).add_extension(no_nodes, critical=False)
    return Authority(builder.sign(key, SHA256()).public_bytes(Encoding.PEM), _key_pem(key))


def https_authority(ca_pem: bytes, key_pem: bytes) -> Authority:
    """Return the HTTPS authority in `ca_pem` that has the private key `key_pem`. Raises CertificateError."""
    key = _private_key(key_pem).public_key()
    for root in https_roots(ca_pem):
        if x509.load_pem_x509_certificate(root).public_key() == key:
            return Authority(root, key_pem)
    raise CertificateError("https-ca-key.pem is not the key of https-ca.pem: restore both from your backup")


def make_https_key() -> bytes:
    """A new private key, as PEM."""
    return _key_pem(ec.generate_private_key(ec.SECP256R1()))


def public_key_of(key_pem: bytes) -> bytes:
    """The public key (PEM) that belongs to a private key. Raises CertificateError."""
    return _private_key(key_pem).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def sign_https(authority: Authority, public_key: bytes, node_id: str, hosts: Iterable[str]) -> bytes:
    """Issue a server certificate (PEM) for `hosts`. Raises CertificateError."""
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    builder = (
        _builder(_name(node_id), issuer.subject, _public_key(public_key), is_ca=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(map(general_name, dict.fromkeys(hosts))), critical=False)
        .add_extension(issuer_key(issuer), critical=False)
    )
    return builder.sign(_private_key(authority.key), SHA256()).public_bytes(Encoding.PEM)


def issue_https(authority: Authority, node_id: str, hosts: Iterable[str]) -> tuple[bytes, bytes]:
    """Return a server certificate for `hosts` and its new key, as PEM. Raises CertificateError."""
    key = make_https_key()
    return sign_https(authority, public_key_of(key), node_id, hosts), key


def without_key(https_pem: bytes) -> bytes:
    """Return only the certificate from the content of `https.pem`. Raises ValueError."""
    return x509.load_pem_x509_certificate(https_pem).public_bytes(Encoding.PEM)


def is_trusted(certificate: bytes, ca_pem: bytes) -> bool:
    """Return whether an HTTPS authority in `ca_pem` signed `certificate`."""
    with suppress(CertificateError):
        check_signed_by(certificate, https_roots(ca_pem))
        return True
    return False


def check_https(certificate: bytes, ca_pem: bytes, key_pem: bytes) -> None:
    """Raise CertificateError unless an HTTPS authority in `ca_pem` issued `certificate` (PEM) for the key `key_pem`."""
    check_signed_by(certificate, https_roots(ca_pem))
    if x509.load_pem_x509_certificate(certificate).public_key() != _private_key(key_pem).public_key():
        raise CertificateError("the HTTPS certificate is for another key")


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Return a builder for a certificate that is always valid, because a client on a board may not know the date."""
    return (
        x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(key_usage(signs_certificates=is_ca), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise CertificateError(f"not a private key for HTTPS: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError("the private key for HTTPS is not ECDSA")
    return key


def _public_key(pem: bytes) -> ec.EllipticCurvePublicKey:
    try:
        key = load_pem_public_key(pem)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise CertificateError(f"not a public key for HTTPS: {error}") from None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CertificateError("the public key for HTTPS is not ECDSA P-256")
    return key


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
