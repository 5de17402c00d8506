"""Writes a card in such an order that it has a partition table only when it is complete."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from shoal.firmware.layout import ERASE_BLOCK, MIB, SECTOR
from shoal_host.cards.contents import Pieces
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure

_GPT_BYTES: Final = 34 * SECTOR
_EVEN_PROBES: Final = 128


class Target(Protocol):
    """A device or file that is read and written in whole sectors. Calls block, and raise OSError."""

    def size(self) -> int:
        """The size in bytes that it claims to have."""

    def read(self, offset: int, size: int) -> bytes:
        """The bytes at `offset`; fewer than `size` at the end."""

    def write(self, offset: int, content: bytes) -> None:
        """Write. Until `sync`, writes may be lost or reordered."""

    def sync(self) -> None:
        """Make all writes durable, and have later reads come from the medium."""


def check_size(size: int, image_size: int) -> None:
    """Raises Failure if a card is too small."""
    if size < image_size:
        raise Failure(
            f"the card is too small: it has {size:,} bytes, and the image needs {image_size:,}. Use a larger one",
            USAGE,
        )


def write_card(target: Target, pieces: Pieces, nonce: bytes, advance: Callable[[int], None]) -> None:
    """Replace what is on a card. Raises Failure.

    `nonce` is a few random bytes. `advance` counts each byte of `pieces` twice: when written and when verified.
    """
    try:
        size = target.size()
        target.write(0, bytes(SECTOR))
        target.sync()
        _check_capacity(target, size, nonce)
        for offset in (0, size - _GPT_BYTES):  # some firmware prefers a leftover GPT to the MBR
            target.write(offset, bytes(_GPT_BYTES))
    except OSError as error:
        raise _failed(error) from error
    write_verified(target, {offset: content for offset, content in pieces.items() if offset}, advance)
    write_verified(target, {0: pieces[0]}, advance)


def write_verified(target: Target, pieces: Pieces, advance: Callable[[int], None] = lambda _: None) -> None:
    """Write all pieces, sync, and then compare them all. Raises Failure."""
    chunks = [
        (offset + start, memoryview(content)[start : start + ERASE_BLOCK])
        for offset, content in sorted(pieces.items())
        for start in range(0, len(content), ERASE_BLOCK)
    ]
    try:
        for offset, chunk in chunks:
            target.write(offset, bytes(chunk))
            advance(len(chunk))
        target.sync()
        for offset, chunk in chunks:
            if target.read(offset, len(chunk)) != bytes(chunk):
                raise Failure(
                    f"the card does not return what was written near {offset // MIB} MiB. Unless it was removed, it is "
                    "worn out or counterfeit: use another one",
                    DAMAGED,
                )
            advance(len(chunk))
    except OSError as error:
        raise _failed(error) from error


def _check_capacity(target: Target, size: int, nonce: bytes) -> None:
    """A counterfeit card drops writes beyond its real size, or wraps them around so that two probes collide."""
    stride = 1 << (size // _EVEN_PROBES).bit_length()
    powers = (1 << bit for bit in range(MIB.bit_length(), (size - 1).bit_length()))
    offsets = sorted({*range(0, size, stride), *powers, size - SECTOR})
    probes = {offset: (nonce + offset.to_bytes(8)).ljust(SECTOR, b"\0") for offset in offsets}
    for offset, probe in probes.items():
        target.write(offset, probe)
    target.sync()
    if any(target.read(offset, SECTOR) != probe for offset, probe in probes.items()):
        raise Failure(
            f"the card claims {size / 1e9:.1f} GB, but does not store that much. Unless it was removed, it is "
            "worn out or counterfeit: use another one",
            DAMAGED,
        )


def _failed(error: OSError) -> Failure:
    return Failure(
        f"the card failed or was removed while it was written ({error.strerror}): write it again, or use another one"
    )
