"""Reads RAUC update bundles in the `verity` format. This module does not check signatures.

A bundle has four parts, in this order: the payload, its dm-verity hash tree, a CMS signature that contains the
manifest, and the length of that signature.
"""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

BLOCK_BYTES: Final = 4096
SIGNATURE_BYTES: Final = 65536
"""The longest signature that RAUC accepts."""
LENGTH_BYTES: Final = 8
SLOT_CLASSES: Final = ("boot", "rootfs")
LEVEL_PREFIX: Final = "feature-level-"
"""The text that precedes the feature level number in the `build` field of the RAUC manifest.

A `meta` section would be the natural place, but RAUC 1.8 refuses to sign a manifest that has one.
"""
PYTHON_PREFIX: Final = "Python "
"""The text that precedes the firmware's Python version in the manifest's `description` field."""
INTERFACES_PREFIX: Final = "interfaces "
"""The text that precedes the list of enabled hardware interfaces in the manifest's `description` field."""
OVERLAY_PREFIX: Final = "overlay "
"""The text that precedes the hashes of the paths of the overlay's files in the manifest's `description` field."""
OLDEST_LEVEL_PREFIX: Final = "oldest level "
"""The text that precedes `Release.oldest_level` in the manifest's `description` field."""

# The path to the manifest in a CMS signature (RFC 5652). Each entry lists the DER tags of consecutive elements at one
# level of nesting. The parser descends into the last of those elements.
_PATH_TO_MANIFEST: Final = (b"\x30", b"\x06\xa0", b"\x30", b"\x02\x31\x30", b"\x06\xa0", b"\x04")
_NAME: Final = "([ -~]{1,128})"
_NUMBER: Final = "([0-9]{1,12})"
_DIGEST: Final = "([0-9a-f]{64})"


class SlotImage(NamedTuple):
    """The image that a bundle writes to one partition."""

    slot_class: str
    size: int
    sha256: str


class Bundle(NamedTuple):
    """The manifest of a firmware bundle.

    `feature_level` is the highest feature level (data format version) that the bundled firmware can read. `python` is
    the firmware's Python version, such as `3.13`, or None if not stated. `interfaces` lists the hardware interfaces
    that the firmware enables, and `overlay` the path hashes of `Release.overlay`. `oldest_level` is that of `Release`.
    """

    compatible: str
    version: str
    feature_level: int
    images: tuple[SlotImage, ...]
    payload_bytes: int
    tree_bytes: int
    salt: bytes
    root_hash: bytes
    python: str | None = None
    interfaces: tuple[str, ...] = ()
    overlay: tuple[str, ...] = ()
    oldest_level: int = 1


def read_bundle(path: Path) -> Bundle:
    """Read the manifest of a bundle. Raises ValueError, OSError."""
    with path.open("rb") as file:
        end = file.seek(max(0, file.seek(0, os.SEEK_END) - LENGTH_BYTES))
        length = int.from_bytes(file.read(LENGTH_BYTES))
        if not 0 < length <= min(SIGNATURE_BYTES, end):
            raise ValueError("it does not end with a signature, so it is incomplete or not a bundle")
        start = file.seek(end - length)
        return _parse_manifest(_signed_content(file.read(length)), start)


def check_payload(path: Path, bundle: Bundle) -> None:
    """Raise ValueError if the payload or the hash tree does not match the manifest. May also raise OSError."""
    with path.open("rb") as file:
        tree, root_hash = hash_tree(file, bundle.payload_bytes, bundle.salt)
        if (root_hash, len(tree), tree) != (bundle.root_hash, bundle.tree_bytes, file.read(len(tree))):
            raise ValueError("its content does not match its manifest")


def hash_tree(file: BinaryIO, size: int, salt: bytes) -> tuple[bytes, bytes]:
    """Return the dm-verity hash tree (about `size` / 127 bytes) and root hash of the next `size` bytes."""
    tree = b""
    hashes = [hashlib.sha256(salt + file.read(BLOCK_BYTES)).digest() for _ in range(0, size, BLOCK_BYTES)]
    while len(hashes) > 1:
        level = b"".join(hashes)
        level += bytes(-len(level) % BLOCK_BYTES)
        tree = level + tree
        blocks = (level[at : at + BLOCK_BYTES] for at in range(0, len(level), BLOCK_BYTES))
        hashes = [hashlib.sha256(salt + block).digest() for block in blocks]
    return tree, hashes[0]


def _signed_content(signature: bytes) -> str:
    content = signature
    for tags in _PATH_TO_MANIFEST:
        rest = content
        for tag in tags:
            content, rest = _split_element(rest, tag)
    return content.decode(errors="replace")


def _split_element(der: bytes, tag: int) -> tuple[bytes, bytes]:
    """Return the content of the first DER element, and the bytes after that element."""
    start = 2
    length = int.from_bytes(der[1:2])
    # With the top bit set, the other seven bits say how many of the following bytes hold the length.
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start])
    if start + length > len(der) or der[0] != tag:
        raise ValueError(
            "the bundle's signature contains no manifest, "
            "so the bundle is damaged or not in RAUC's verity format"
        )
    return der[start : start + length], der[start + length :]


def _parse_manifest(text: str, signature_offset: int) -> Bundle:
    values = {}
    heading = ""
    for line in text.split("\n"):
        if line.startswith("["):
            heading = line
        else:
            name, _, value = line.partition("=")
            values[heading, name] = value

    def field(section: str, key: str, pattern: str) -> str:
        found = re.fullmatch(pattern, values.get((f"[{section}]", key), ""))
        if found is None:
            raise ValueError(f"its manifest has no valid {key} in [{section}]")
        return found[1]

    field("bundle", "format", "(verity)")
    tree_bytes = int(field("bundle", "verity-size", _NUMBER))
    payload_bytes = signature_offset - tree_bytes
    if payload_bytes <= 0 or payload_bytes % BLOCK_BYTES:
        raise ValueError("its size does not match its manifest")
    description = values.get(("[update]", "description"), "")
    python = re.match(PYTHON_PREFIX + r"(3\.[0-9]{1,3})(,|$)", description)
    interfaces = re.search(INTERFACES_PREFIX + "([a-z0-9 -]{1,128})", description)
    overlay = re.search(OVERLAY_PREFIX + "([0-9a-f ]{1,1024})", description)
    oldest_level = re.search(OLDEST_LEVEL_PREFIX + _NUMBER, description)
    return Bundle(
        compatible=field("update", "compatible", _NAME),
        version=field("update", "version", _NAME),
        feature_level=int(field("update", "build", LEVEL_PREFIX + _NUMBER)),
        images=tuple(
            SlotImage(
                name, int(field(f"image.{name}", "size", _NUMBER)), field(f"image.{name}", "sha256", _DIGEST)
            )
            for name in SLOT_CLASSES
        ),
        payload_bytes=payload_bytes,
        tree_bytes=tree_bytes,
        salt=bytes.fromhex(field("bundle", "verity-salt", _DIGEST)),
        root_hash=bytes.fromhex(field("bundle", "verity-hash", _DIGEST)),
        python=python[1] if python else None,
        interfaces=tuple(interfaces[1].split()) if interfaces else (),
        overlay=tuple(overlay[1].split()) if overlay else (),
        oldest_level=int(oldest_level[1]) if oldest_level else 1,
    )
