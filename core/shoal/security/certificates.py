"""Creates and checks the certificates of a cluster's certificate authority and of its nodes.

A node's certificate has `shoal://CLUSTER/NODE` as its only URI. Boards have no reliable clock, so validity periods are
not checked: every certificate is valid from 2020 with no expiry (RFC 5280, 4.1.2.5), and membership decides who is
trusted. Keys are Ed25519. While the authority is being replaced, `ca_pem` holds the old and the new authority's
certificates, concatenated. It may also hold HTTPS authorities (`shoal.security.https`), which never count as the
cluster's. This module does no I/O, and its randomness comes from the cryptography library.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from shoal.accel.crypto import verify_ed25519
from shoal.security.host_names import HOSTS_MAX, is_host_name

_FROM: Final = datetime(2020, 1, 1, tzinfo=UTC)
_UNTIL: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
_ID: Final = r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}"
_URI: Final = re.compile(f"shoal://({_ID})/({_ID})")
ROOTS_MAX: Final = 4
HTTPS_PREFIX: Final = "shoal HTTPS "
"""How the common name of an HTTPS authority begins. The cluster's authority has no common name."""
_STATEMENT: Final = b"shoal statement\0"
"""The prefix of all data that `sign_statement` signs, so that a signed statement is never valid as a certificate."""


class CertificateError(ValueError):
    """A certificate, request or key that cannot be used. The message gives the reason."""


class Authority(NamedTuple):
    """A cluster's own certificate authority, as PEM."""

    certificate: bytes
    key: bytes


class Subject(NamedTuple):
    """The subject of a certificate, and the SHA-256 of its public key."""

    cluster_id: str
    node_id: str
    key_hash: bytes


def make_ca(cluster_id: str) -> Authority:
    """Create an authority that can sign only for `cluster_id`. Raises CertificateError."""
    _check_id("cluster id", cluster_id)
    key = Ed25519PrivateKey.generate()
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster_id)])
    builder = (
        _builder(name, name, key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(signs_certificates=True), critical=True)
    )
    return Authority(builder.sign(key, None).public_bytes(Encoding.PEM), _key_pem(key))


def make_key() -> bytes:
    """A new private key, as PEM."""
    return _key_pem(Ed25519PrivateKey.generate())


def make_request(node_id: str, key_pem: bytes, hosts: Iterable[str] = ()) -> bytes:
    """A signing request (PEM) with `node_id` as its common name. Raises CertificateError.

    `hosts` are the names and addresses that clients use to reach the node over HTTPS. Other nodes check only
    the node id.
    """
    _check_id("node id", node_id)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, node_id)])
    builder = x509.CertificateSigningRequestBuilder(name)
    if alternative_names := [general_name(host) for host in dict.fromkeys(hosts)]:
        builder = builder.add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
    return builder.sign(_key(key_pem), None).public_bytes(Encoding.PEM)


def sign(authority: Authority, request: bytes, cluster_id: str, node_id: str) -> bytes:
    """Issue a certificate (PEM) for a request, which must name `node_id`. Raises CertificateError."""
    csr = _request(request)
    _check_id("cluster id", cluster_id)
    _check_id("node id", node_id)
    if cluster_of(authority.certificate) != cluster_id:
        raise CertificateError(f"this authority belongs to cluster {cluster_of(authority.certificate)!r}")
    names = [str(name.value) for name in csr.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
    if names != [node_id]:
        raise CertificateError(f"the signing request is for {names}, not for {node_id!r}")
    issuer = x509.load_pem_x509_certificate(authority.certificate)
    uri = x509.UniformResourceIdentifier(f"shoal://{cluster_id}/{node_id}")
    uses = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
    public_key = csr.public_key()
    if not isinstance(public_key, Ed25519PublicKey):
        raise CertificateError("the request's key is not Ed25519")
    builder = (
        _builder(csr.subject, issuer.subject, public_key)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName([uri, *map(general_name, _hosts(csr))]), critical=False)
        .add_extension(issuer_key(issuer), critical=False)
    )
    return builder.sign(_key(authority.key), None).public_bytes(Encoding.PEM)


def subject_of(certificate: bytes) -> Subject:
    """The subject of a certificate (DER or PEM). The signature is checked elsewhere. Raises CertificateError."""
    parsed = _certificate(certificate)
    try:
        names = parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except (x509.ExtensionNotFound, x509.DuplicateExtension, ValueError) as error:
        raise CertificateError(f"the certificate names no node: {error}") from None
    found = _URI.fullmatch(uris[0]) if len(uris) == 1 else None
    if found is None:
        raise CertificateError("the certificate must have exactly one URI, of the form shoal://CLUSTER/NODE")
    return Subject(found[1], found[2], _key_hash(parsed.public_key()))


def hosts_of(certificate: bytes) -> tuple[str, ...]:
    """The host names and addresses that a certificate is valid for. Raises CertificateError."""
    return _hosts(_certificate(certificate))


def request_hosts(request: bytes) -> tuple[str, ...]:
    """The host names and addresses that a signing request asks for. Raises CertificateError."""
    return _hosts(_request(request))


def request_key_hash(request: bytes) -> bytes:
    """SHA-256 of the public key of a signing request. Raises CertificateError."""
    return _key_hash(_request(request).public_key())


def key_hash_of(key_pem: bytes) -> bytes:
    """Return the SHA-256 of the public key that belongs to the private key `key_pem`. Raises CertificateError."""
    return _key_hash(_key(key_pem).public_key())


def cluster_of(ca_pem: bytes) -> str:
    """Return the cluster id of the authorities in `ca_pem`. Raises CertificateError, also if their ids differ."""
    clusters = {_cluster_of(root) for root in _roots(ca_pem)}
    if len(clusters) != 1:
        raise CertificateError(f"the authorities belong to several clusters: {', '.join(sorted(clusters))}")
    return clusters.pop()


def roots(ca_pem: bytes) -> tuple[bytes, ...]:
    """The certificates (PEM) of the authorities in `ca_pem` that sign for peers. Raises CertificateError."""
    return tuple(root.public_bytes(Encoding.PEM) for root in _roots(ca_pem))


def https_roots(ca_pem: bytes) -> tuple[bytes, ...]:
    """The certificates (PEM) of the HTTPS authorities in `ca_pem`. Raises CertificateError."""
    return tuple(root.public_bytes(Encoding.PEM) for root in _all_roots(ca_pem) if _is_for_https(root))


def root_of_key(ca_pem: bytes, key_pem: bytes) -> bytes:
    """Return the certificate (PEM) in `ca_pem` that matches the private key `key_pem`. Raises CertificateError."""
    wanted = key_hash_of(key_pem)
    for root in _roots(ca_pem):
        if _key_hash(root.public_key()) == wanted:
            return root.public_bytes(Encoding.PEM)
    raise CertificateError("the authority's private key belongs to none of the CA certificates")


def fingerprint(certificate: bytes) -> bytes:
    """SHA-256 of a certificate (DER or PEM). Raises CertificateError."""
    return _certificate(certificate).fingerprint(SHA256())


def check_issued(certificate: bytes, ca_pem: bytes) -> None:
    """Raise CertificateError unless an authority for peers in `ca_pem` directly signed `certificate` (DER or PEM)."""
    check_signed_by(certificate, roots(ca_pem))


def check_signed_by(certificate: bytes, issuers: Iterable[bytes]) -> None:
    """Raise CertificateError unless one of `issuers` directly signed `certificate`."""
    found = _certificate(certificate)
    reason = "there is none"
    for root in map(_certificate, issuers):
        try:
            found.verify_directly_issued_by(root)
        except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm) as error:
            reason = str(error) or type(error).__name__
        else:
            return
    raise CertificateError(f"the certificate was not issued by this authority: {reason}")


def sign_statement(authority: Authority, statement: bytes) -> bytes:
    """Sign `statement` with the authority's key and return the signature. Raises CertificateError."""
    return _key(authority.key).sign(_STATEMENT + statement)


def verify_statement(root: bytes, statement: bytes, signature: bytes) -> None:
    """Verify a signature made by `sign_statement`, using the CA certificate `root`. Raises CertificateError."""
    key = _certificate(root).public_key()
    if not isinstance(key, Ed25519PublicKey):
        raise CertificateError("the public key is not Ed25519")
    if not verify_ed25519(_STATEMENT + statement, signature, key.public_bytes_raw()):
        raise CertificateError("the authority's key has not signed this message")


def _roots(ca_pem: bytes) -> list[x509.Certificate]:
    found = [root for root in _all_roots(ca_pem) if not _is_for_https(root)]
    if not found:
        raise CertificateError("found only an authority for HTTPS: use the cluster's ca.pem")
    return found


def _is_for_https(root: x509.Certificate) -> bool:
    names = root.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return any(str(name.value).startswith(HTTPS_PREFIX) for name in names)


def _all_roots(ca_pem: bytes) -> list[x509.Certificate]:
    try:
        found = x509.load_pem_x509_certificates(ca_pem)
    except ValueError as error:
        raise CertificateError(f"not the certificate of an authority: {error}") from None
    if len(found) > ROOTS_MAX:
        raise CertificateError(f"found {len(found)} authorities, but at most {ROOTS_MAX} are allowed")
    return found


def _cluster_of(root: x509.Certificate) -> str:
    names = root.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    if len(names) != 1 or re.fullmatch(_ID, str(names[0].value)) is None:
        raise CertificateError("the authority's certificate names no cluster")
    return str(names[0].value)


def _hosts(signed: x509.Certificate | x509.CertificateSigningRequest) -> tuple[str, ...]:
    try:
        names = signed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        addresses = names.get_values_for_type(x509.IPAddress)
        hosts = (*names.get_values_for_type(x509.DNSName), *map(str, addresses))
    except x509.ExtensionNotFound:
        return ()
    except (x509.DuplicateExtension, ValueError) as error:
        raise CertificateError(f"the host names cannot be read: {error}") from None
    if len(hosts) > HOSTS_MAX:
        raise CertificateError(
            f"got {len(hosts)} host names and addresses, but at most {HOSTS_MAX} are allowed"
        )
    return hosts


def general_name(host: str) -> x509.GeneralName:
    """Convert a host name or address to an X.509 name. Raises CertificateError if `host` is invalid or a wildcard."""
    with suppress(ValueError):
        return x509.IPAddress(ip_address(host))
    if not is_host_name(host):
        raise CertificateError(f"{host!r} is neither a host name nor an address")
    return x509.DNSName(host)


def _certificate(data: bytes) -> x509.Certificate:
    try:
        if data.startswith(b"-----"):
            return x509.load_pem_x509_certificate(data)
        return x509.load_der_x509_certificate(data)
    except ValueError as error:
        raise CertificateError(f"not a certificate: {error}") from None


def _request(pem: bytes) -> x509.CertificateSigningRequest:
    try:
        request = x509.load_pem_x509_csr(pem)
        is_signed = request.is_signature_valid
    except (ValueError, TypeError, UnsupportedAlgorithm, InvalidSignature) as error:
        raise CertificateError(f"not a signing request: {error}") from None
    if not is_signed:
        raise CertificateError("the signature of the signing request does not match its public key")
    return request


def _key(pem: bytes) -> Ed25519PrivateKey:
    try:
        key = load_pem_private_key(pem, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise CertificateError(f"not a private key: {error}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise CertificateError("the private key is not Ed25519")
    return key


def _key_pem(key: Ed25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _key_hash(key: object) -> bytes:
    if not isinstance(key, Ed25519PublicKey):
        raise CertificateError("the public key is not Ed25519")
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()


def _builder(subject: x509.Name, issuer: x509.Name, key: Ed25519PublicKey) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(_FROM)
        .not_valid_after(_UNTIL)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def issuer_key(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    """The extension that names the key of the issuer."""
    own = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    """The extension that says what the key of an authority or a node may do."""
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _check_id(what: str, text: str) -> None:
    if re.fullmatch(_ID, text) is None:
        raise CertificateError(f"the {what} {text!r} must be 1 to 64 letters, digits, '.', '_' or '-'")
