"""Manages the directory of update-signing keys: one file of certificates, and one file per private key."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import (
    SECP256R1,
    EllipticCurvePrivateKey,
    generate_private_key,
)
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from shoal.system.durable import WINDOWS_LOCK, locked, write_durably
from shoal_host.image.certificates import (
    ROLES,
    Certificates,
    Role,
    first_certificates,
    rotate_authorities,
    rotate_release,
)
from shoal_host.terminal.atomic_file import make_private
from shoal_host.terminal.exits import CONFLICT, DAMAGED, USAGE, Failure

KEYRING_FILE: Final = "etc/rauc/keyring.pem"
CERTIFICATES_FILE: Final = "certificates.json"


def create_keys(directory: Path) -> None:
    """Make a root, an intermediate and a release key. Raises Failure if the directory is not empty, and OSError."""
    with locked(directory):
        if any(each.name != WINDOWS_LOCK for each in directory.iterdir()):
            raise Failure(
                f"{directory} is not empty: pass a new directory. `shoal keys rotate` replaces keys", CONFLICT
            )
        _create(directory, development=False)


def development_keys() -> Path:
    """Return the directory of this user's development keys, creating the keys on first use. Raises OSError."""
    directory = (
        Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "shoal/development-keys"
    )
    with locked(directory):
        if not (directory / CERTIFICATES_FILE).exists():
            _create(directory, development=True)
    return directory


def rotate_keys(directory: Path, role: Role) -> None:
    """Replace the key for `role` and all keys below it in the certificate chain. Raises Failure, OSError."""
    with locked(directory):
        old = read_certificates(directory)
        keys = _new_keys(role)
        if role == "release":
            new = rotate_release(old, {"intermediate": _read_key(directory, old, "intermediate"), **keys})
        else:
            root = _read_key(directory, old, "root")
            new = rotate_authorities(old, root, {"root": root, **keys})
        _save(directory, new, keys)
        for replaced in keys:
            key_file(directory, old, replaced).unlink(missing_ok=True)


def read_certificates(directory: Path) -> Certificates:
    """Read the certificates in a key directory. Raises Failure, OSError."""
    file = directory / CERTIFICATES_FILE
    if not file.exists():
        raise Failure(f"{file} does not exist: pass a directory created by `shoal keys init`", USAGE)
    try:
        found = msgspec.json.decode(file.read_bytes(), type=Certificates)
        for pem in (found.root, found.intermediate, found.release, *found.chain, *found.root_chain):
            x509.load_pem_x509_certificate(pem.encode()).public_key()
    except (ValueError, msgspec.DecodeError) as error:
        raise Failure(f"{file} is damaged ({error}): restore it from a backup", DAMAGED) from error
    return found


def key_file(directory: Path, certificates: Certificates, role: Role) -> Path:
    """Return the path of the private key for `role`.

    The file name contains the key's fingerprint, so an interrupted rotation cannot overwrite an existing key.
    """
    return directory / f"{role}-{certificates.key_id(role)}.key"


def require_key(directory: Path, certificates: Certificates, role: Role) -> Path:
    """Return the path of the private key for `role`. Raises Failure if the file is missing."""
    file = key_file(directory, certificates, role)
    if not file.exists():
        raise Failure(f"this needs the private {role} key: copy or link it to {file}", USAGE)
    return file


def _read_key(directory: Path, certificates: Certificates, role: Role) -> EllipticCurvePrivateKey:
    file = require_key(directory, certificates, role)
    wrong = Failure(f"{file} is not the unencrypted {role} key: restore it from a backup", DAMAGED)
    try:
        key = load_pem_private_key(file.read_bytes(), password=None)
    except (ValueError, TypeError) as error:
        raise wrong from error
    certified = x509.load_pem_x509_certificate(getattr(certificates, role).encode()).public_key()
    if not isinstance(key, EllipticCurvePrivateKey) or key.public_key() != certified:
        raise wrong
    return key


def _new_keys(highest: Role) -> dict[Role, EllipticCurvePrivateKey]:
    return {role: generate_private_key(SECP256R1()) for role in ROLES[ROLES.index(highest) :]}


def _create(directory: Path, *, development: bool) -> None:
    make_private(directory, 0o700)
    keys = _new_keys("root")
    _save(directory, first_certificates(keys, development=development), keys)


def _save(directory: Path, certificates: Certificates, keys: dict[Role, EllipticCurvePrivateKey]) -> None:
    """Write the private keys, then the certificates. A rotation takes effect only when the certificates are written."""
    write_durably(directory / ".gitignore", b"*\n", mode=0o644)
    for role, key in keys.items():
        pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        write_durably(key_file(directory, certificates, role), pem)
    write_durably(directory / CERTIFICATES_FILE, msgspec.json.encode(certificates), mode=0o644)
