"""The certificates with which updates are signed, and how they are rotated. This module does no I/O.

A key is revoked by giving its issuer a new name: new images trust only that name, under which the key was never
certified. The old name certifies the new one, so older images accept the new keys. See docs/design/firmware.md.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID

Role = Literal["root", "intermediate", "release"]
ROLES: Final[tuple[Role, ...]] = ("root", "intermediate", "release")
CHAIN_LENGTH: Final = 64
"""OpenSSL follows 100 certificates at most, and RAUC limits the size of a signature."""

_DEVELOPMENT: Final = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "shoal development")
_PRODUCTION: Final = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "shoal")


class Certificates(msgspec.Struct, frozen=True):
    """The public half of a set of keys, in PEM.

    `root` and `intermediate` are self-signed. `chain` leads from the intermediate back through earlier authorities, and
    `root_chain` does so from the root.
    """

    root: str
    intermediate: str
    release: str
    chain: tuple[str, ...]
    root_chain: tuple[str, ...]

    @property
    def keyring(self) -> str:
        """The certificates that a newly built image trusts."""
        return self.root + self.intermediate

    def key_id(self, role: Role) -> str:
        """A short fingerprint of a public key."""
        return _key_id(_load(getattr(self, role)))

    def trusted_by(self, keyring: str) -> bool:
        """Whether an image was built with these keys, now or before a rotation. This compares names only."""
        issuers = {_load(each).issuer for each in (self.release, *self.chain)}
        return any(each.subject in issuers for each in _load_all(keyring))


class _Identity(NamedTuple):
    name: x509.Name
    key: EllipticCurvePrivateKey


def first_certificates(keys: dict[Role, EllipticCurvePrivateKey], *, development: bool) -> Certificates:
    """Certify three new keys."""
    return _below_root(_identity(keys, "root", development=development), (), keys)


def rotate_authorities(
    old: Certificates, old_root: EllipticCurvePrivateKey, keys: dict[Role, EllipticCurvePrivateKey]
) -> Certificates:
    """Certify a new intermediate and release key. The root in `keys` is either `old_root` or its successor."""
    return _below_root(_Identity(_load(old.root).subject, old_root), old.root_chain, keys)


def rotate_release(old: Certificates, keys: dict[Role, EllipticCurvePrivateKey]) -> Certificates:
    """Certify a new release key with the present intermediate key."""
    issuer = _Identity(_load(old.intermediate).subject, keys["intermediate"])
    return Certificates(old.root, *_signers(issuer, old.chain, keys), old.root_chain)


def is_development(keyring: str) -> bool:
    """Whether a keyring trusts a development authority."""
    return any(_DEVELOPMENT in each.subject for each in _load_all(keyring))


def describe_keyring(keyring: str) -> str:
    """A description of a keyring for messages, such as "the keys with the root 1f2e"."""
    if not keyring:
        return "no keys"
    return (
        f"the {'development ' if is_development(keyring) else ''}keys with the root {_key_id(_load(keyring))}"
    )


def _below_root(
    issuer: _Identity, chain: tuple[str, ...], keys: dict[Role, EllipticCurvePrivateKey]
) -> Certificates:
    # Images trust the root under a name that has certified nothing yet, so no revoked key has a path to it.
    root = _identity(keys, "root", development=_DEVELOPMENT in issuer.name)
    root_chain = (_certify(root, issuer), *chain)[:CHAIN_LENGTH]
    return Certificates(_certify(root, root), *_signers(issuer, chain, keys), root_chain)


def _signers(
    issuer: _Identity, chain: tuple[str, ...], keys: dict[Role, EllipticCurvePrivateKey]
) -> tuple[str, str, tuple[str, ...]]:
    """The fields `intermediate`, `release` and `chain`."""
    intermediate, release = (
        _identity(keys, role, development=_DEVELOPMENT in issuer.name) for role in ROLES[1:]
    )
    return (
        _certify(intermediate, intermediate),
        _certify(release, intermediate, authority=False),
        (_certify(intermediate, issuer), *chain)[:CHAIN_LENGTH],
    )


def _identity(keys: dict[Role, EllipticCurvePrivateKey], role: Role, *, development: bool) -> _Identity:
    """A key under a new name. Names are random, because a counter could repeat after restoring a backup."""
    name = x509.NameAttribute(NameOID.COMMON_NAME, f"{role} {x509.random_serial_number() % 2**64:016x}")
    return _Identity(x509.Name([_DEVELOPMENT if development else _PRODUCTION, name]), keys[role])


def _certify(subject: _Identity, issuer: _Identity, *, authority: bool = True) -> str:
    public_key = subject.key.public_key()
    return (
        x509.CertificateBuilder()
        .subject_name(subject.name)
        .issuer_name(issuer.name)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(1950, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=authority, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer.key.public_key()), critical=False
        )
        .sign(issuer.key, SHA256())
        .public_bytes(Encoding.PEM)
        .decode()
    )


def _key_id(certificate: x509.Certificate) -> str:
    encoded = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(encoded).hexdigest()[:16]


def _load(pem: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem.encode())


def _load_all(pem: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(pem.encode()) if pem else []
