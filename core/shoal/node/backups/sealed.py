"""The encrypted file in which a node keeps its secrets beside its backups. The calls block, and may raise OSError.

    MAGIC | nonce (12 bytes) | AES-256-GCM of `Secrets` in MessagePack | SHA-256 of all before it

The digest tells damage from a wrong key. Versions are numbered, because FAT cannot replace a file atomically.
"""

# Each history has its own folder of backups. Suppose that node B was restored from the folder of node A, took over A's
# tokens, and later revoked one. B's folder is a *successor* of A's, which is its *origin*, and the `histories` in B's
# secrets are (A, B). If A's folder is restored once more, B's tokens supersede A's, so that the revoked one does not
# return. A restore therefore reads the secrets of related folders too.

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from shoal.errors import DatabaseCorrupt, InvalidRequest
from shoal.node.backups.secrets import Secrets
from shoal.storage.backups.layout import versions_in

MAGIC: Final = b"shoal secrets 1\n"
NONCE_BYTES: Final = 12
_DIGEST_BYTES: Final = 32
_MOST_BYTES: Final = 64 * 1024 * 1024


class Sealed:
    """The secrets in `files`, of which the first is from the folder that was chosen for a restore.

    All files are read at once, because a running node may replace them.
    """

    def __init__(self, key: str, files: Sequence[Path]) -> None:
        self.key = key
        self.files = files
        opened = [unseal(file, key) for file in reversed(files)]
        # `files` has the successors last. They supersede the chosen folder, so the order is reversed. `opened[-1]` is
        # thus from the chosen folder, and the last of its `histories` is that folder's own.
        self.current = [each for each in opened if opened[-1].histories[-1] in each.histories]
        """The secrets of any nodes that have taken over the chosen folder's tokens, and then that folder's own."""
        # A restore takes tokens only from `current`, but passwords from this list of all opened secrets.
        self.newest_first = [*self.current, *(each for each in opened if each not in self.current)]


def seal(secrets: Secrets, key: str, nonce: bytes) -> bytes:
    """Return the content of a file. `nonce` must be random."""
    content = (
        MAGIC + nonce + AESGCM(bytes.fromhex(key)).encrypt(nonce, msgspec.msgpack.encode(secrets), MAGIC)
    )
    return content + sha256(content).digest()


def unseal(file: Path, key: str) -> Secrets:
    """Read a file. Raises DatabaseCorrupt, and InvalidRequest for a wrong key."""
    with file.open("rb") as source:
        content = source.read(min(file.stat().st_size, _MOST_BYTES))
    content, digest = content[:-_DIGEST_BYTES], content[-_DIGEST_BYTES:]
    if sha256(content).digest() != digest:
        raise DatabaseCorrupt(f"{file} is damaged: use another copy, or restore without --key-file")
    body = content[len(MAGIC) :]
    try:
        if not content.startswith(MAGIC):
            raise ValueError("its format is unknown")
        plain = AESGCM(bytes.fromhex(key)).decrypt(body[:NONCE_BYTES], body[NONCE_BYTES:], MAGIC)
        return msgspec.msgpack.decode(plain, type=Secrets)
    except ValueError:
        raise InvalidRequest(
            f"{file} is of a later release: install that, or restore without --key-file"
        ) from None
    except InvalidTag:
        raise InvalidRequest(
            f"the key does not open {file}: pass the key that its node had last, or name the folder of the node "
            "that had this key. If the key is lost, restore without --key-file"
        ) from None


def is_sealed(file: Path) -> bool:
    """Return whether a file of any name holds secrets."""
    with file.open("rb") as source:
        return source.read(len(MAGIC)) == MAGIC


def next_version(folder: Path, versions: Sequence[Path]) -> Path:
    """Name the file that follows `versions`."""
    return folder / f"{int(versions[-1].stem) + 1 if versions else 1:08d}.secrets"


def find_sealed(restored: Path, chosen: Path, successors: Sequence[Path], key: str) -> Sealed:
    """Find the secrets of the `chosen` folder, and then those of the others that the key opens.

    `restored` is that folder, or with `--until` one of its origins. Raises as `unseal` does.
    """
    files = versions_in(chosen)[-1:] or versions_in(restored)[-1:]
    # The other folders only supplement that first file, so they are ignored if there is none. `Sealed` raises if it
    # cannot open a file. Only the first file may fail the restore, so each of the others is tried here beforehand.
    for folder in (restored, *successors) if files else ():
        for file in versions_in(folder)[-1:]:
            with suppress(InvalidRequest, DatabaseCorrupt):  # the caller warns of unused files
                unseal(file, key)
                files.append(file)
    return Sealed(key, [*dict.fromkeys(files)])
