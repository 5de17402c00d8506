"""Creates and rotates the certificates that sign firmware updates. This module does no I/O.

To revoke a key, the certificate authority (CA) that issued it gets a new X.509 name. New images trust only the new
name, so they reject certificates issued under the old name. The old CA cross-signs the renamed CA, so that older images
accept the new keys. See docs/design/firmware.md.

There are three keys. The *release* key signs bundles, and is certified by the *intermediate* key, which in turn is
certified by the *root* key. An image's *keyring* has the root and the intermediate. So `rotate_release` renames the
intermediate, and needs no root key, whereas `rotate_authorities` renames the root too.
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
"""The maximum length of a certificate chain. It is below OpenSSL's limit of 100.

The chain is part of each signature, and RAUC limits the size of a signature.
"""

_DEVELOPMENT: Final = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "shoal development")
_PRODUCTION: Final = x509.NameAttribute(NameOID.ORGANIZATION_NAME, "shoal")


class Certificates(msgspec.Struct, frozen=True):
    """The certificates of a set of firmware signing keys, in PEM.

    `root` and `intermediate` are self-signed. After a key rotation, boards may still trust only an older key. `chain`
    holds the certificates that link the current intermediate to the older keys, and `root_chain` does the same for the
    current root. Both list the newest certificate first.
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
        """Return a short fingerprint of the public key for `role`."""
        return _key_id(_load(getattr(self, role)))

    def trusted_by(self, keyring: str) -> bool:
        """Return whether `keyring` trusts these keys, directly or through a key rotation.

        This compares X.509 names, and does not verify signatures.
        """
        issuers = {_load(each).issuer for each in (self.release, *self.chain)}
        return any(each.subject in issuers for each in _load_all(keyring))


class _Identity(NamedTuple):
    name: x509.Name
    key: EllipticCurvePrivateKey


def first_certificates(keys: dict[Role, EllipticCurvePrivateKey], *, development: bool) -> Certificates:
    """Return the certificates for a new set of root, intermediate and release keys."""
    # There is no earlier root yet, so the root key gets an extra name that serves only as the first issuer.
    return _below_root(_identity(keys, "root", development=development), (), keys)


def rotate_authorities(
    old: Certificates, old_root: EllipticCurvePrivateKey, keys: dict[Role, EllipticCurvePrivateKey]
) -> Certificates:
    """Return certificates for new intermediate and release keys.

    `keys["root"]` is the new root key if the root is rotated too. Otherwise it is `old_root`.
    """
    return _below_root(_Identity(_load(old.root).subject, old_root), old.root_chain, keys)


def rotate_release(old: Certificates, keys: dict[Role, EllipticCurvePrivateKey]) -> Certificates:
    """Return certificates for a new release key, issued with the existing intermediate key."""
    issuer = _Identity(_load(old.intermediate).subject, keys["intermediate"])
    return Certificates(old.root, *_signers(issuer, old.chain, keys), old.root_chain)


def is_development(keyring: str) -> bool:
    """Return whether `keyring` trusts a development authority."""
    return any(_DEVELOPMENT in each.subject for each in _load_all(keyring))


def describe_keyring(keyring: str) -> str:
    """Describe a keyring for use in messages, for example "the keys with the root 1f2e"."""
    if not keyring:
        return "no keys"
    return (
        f"the {'development ' if is_development(keyring) else ''}keys with the root {_key_id(_load(keyring))}"
    )


def _below_root(
    issuer: _Identity, chain: tuple[str, ...], keys: dict[Role, EllipticCurvePrivateKey]
) -> Certificates:
    # `issuer` is the root under its old name, say R1, and `chain` links R1 to still older names. The root now gets the
    # name R2. New images trust R2 and not R1, which revokes all that R1 has certified.
    # The new intermediate is certified by R1, so that existing images accept it. New images accept it because it is in
    # their keyring. If R2 certified it, `rotate_release` could not revoke its name later. R2 and `root_chain` become
    # the `issuer` and the `chain` of the next call.
    root = _identity(keys, "root", development=_DEVELOPMENT in issuer.name)
    root_chain = (_certify(root, issuer), *chain)[:CHAIN_LENGTH]
    return Certificates(_certify(root, root), *_signers(issuer, chain, keys), root_chain)


def _signers(
    issuer: _Identity, chain: tuple[str, ...], keys: dict[Role, EllipticCurvePrivateKey]
) -> tuple[str, str, tuple[str, ...]]:
    """Return new values for the fields `intermediate`, `release` and `chain` of `Certificates`."""
    intermediate, release = (
        _identity(keys, role, development=_DEVELOPMENT in issuer.name) for role in ROLES[1:]
    )
    return (
        _certify(intermediate, intermediate),
        _certify(release, intermediate, authority=False),
        (_certify(intermediate, issuer), *chain)[:CHAIN_LENGTH],
    )


def _identity(keys: dict[Role, EllipticCurvePrivateKey], role: Role, *, development: bool) -> _Identity:
    """Pair the key for `role` with a new X.509 name.

    The name is random, because sequential names could repeat after the keys are restored from a backup.
    """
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
