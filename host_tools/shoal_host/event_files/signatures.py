"""Signs files, and checks their signatures. FILE.sig holds the 64 bytes of an Ed25519 signature of FILE's SHA-256."""

from __future__ import annotations

import hashlib
import os
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final

from shoal.accel import crypto
from shoal_host.terminal.atomic_file import make_private, new_file
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure, one_line
from shoal_host.terminal.output import note
from shoal_host.terminal.progress import ProgressBar

# The functions import the library, because it is slow to load, and most exports are not signed.
if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

_KEY_FILE_BYTES: Final = 16 * 1024
_SIGNATURE_BYTES: Final = 64


def signature_path(file: Path) -> Path:
    """Return the path of the signature of `file`."""
    return file.with_name(f"{file.name}.sig")


def signing_key(path: Path) -> Ed25519PrivateKey:
    """Read a private key. If it is missing, create it, with its public half in PATH.pub. Raises Failure, OSError."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    if not path.exists():
        _create(path)
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        key = serialization.load_pem_private_key(_start_of(path), password=None)
        if isinstance(key, Ed25519PrivateKey):
            return key
    raise Failure(
        f"{path} is not an unencrypted Ed25519 private key in PEM format: pass a new name to create one",
        USAGE,
    )


def _create(path: Path) -> None:
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key = Ed25519PrivateKey.generate()
    pem = serialization.Encoding.PEM
    public_path = path.with_name(f"{path.name}.pub")
    with new_file(public_path) as public, new_file(path) as private:
        private.write(key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
        public.write(key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo))
    make_private(path, 0o600)
    note(one_line(f"created the private key {path}: keep it secret. Its public half is in {public_path}"))


def public_text(key: Ed25519PrivateKey) -> str:
    """Return the key's public half on one line, as `shoal verify --key` accepts it."""
    return b64encode(key.public_key().public_bytes_raw()).decode()


def digest_of(file: BinaryIO) -> bytes:
    """Return the SHA-256 digest of a whole file."""
    digest = hashlib.sha256()
    with ProgressBar("hashing", in_bytes=True, total=os.fstat(file.fileno()).st_size) as work:
        file.seek(0)
        while piece := file.read(1024 * 1024):
            digest.update(piece)
            work.advance(len(piece))
    return digest.digest()


def check_signature(path: Path, public_key: str) -> None:
    """Raise Failure unless the file was signed with the private half of `public_key`, and is unchanged since then."""
    key = _public_key(public_key)
    signature = signature_path(path)
    if not signature.exists():
        raise Failure(f"the signature {signature} is missing: ask the sender of the file for it", DAMAGED)
    with path.open("rb") as file:
        digest = digest_of(file)
        signed = _start_of(signature)
    if len(signed) != _SIGNATURE_BYTES or not crypto.verify_ed25519(digest, signed, key):
        raise Failure(
            f"{path} does not match its signature: the file or {signature.name} was changed, or another key signed it",
            DAMAGED,
        )


def _public_key(given: str) -> bytes:
    """Return the 32 bytes of a public key, which is given in PEM or base64, or as the name of a file with either."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

    text = _start_of(Path(given)) if os.path.isfile(given) else os.fsencode(given)  # noqa: PTH113 - Path raises for long text
    with suppress(ValueError, UnsupportedAlgorithm):
        if b"-----BEGIN" not in text:
            return Ed25519PublicKey.from_public_bytes(
                b64decode(text.strip(), validate=True)
            ).public_bytes_raw()
        key = serialization.load_pem_public_key(text)
        if isinstance(key, Ed25519PublicKey):
            return key.public_bytes_raw()
    raise Failure(
        "--key is not an Ed25519 public key: pass the file KEY.pub, or the key that the export printed", USAGE
    )


def _start_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(_KEY_FILE_BYTES)
