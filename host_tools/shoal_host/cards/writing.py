"""Writes and verifies a card. The MBR is written last, so that an incomplete card has no partition table."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from shoal.base.amounts import format_size
from shoal.firmware.layout import ERASE_BLOCK, MIB, SECTOR
from shoal_host.cards.contents import Sectors
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure

_GPT_BYTES: Final = 34 * SECTOR
_EVEN_PROBES: Final = 128


class Target(Protocol):
    """A device or file that is read and written in whole sectors. Calls block, and raise OSError."""

    def size(self) -> int:
        """Return the size in bytes that the device reports. A counterfeit card can hold less than it reports."""

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`. The result is shorter if the device ends first."""

    def write(self, offset: int, content: bytes) -> None:
        """Write `content` at `offset`. Until `sync` is called, writes may be lost or reordered."""

    def sync(self) -> None:
        """Make all writes durable, and ensure that later reads come from the medium and not from a cache."""


def check_size(size: int, image_size: int) -> None:
    """Raises Failure if a card is too small."""
    if size < image_size:
        raise Failure(
            f"the card is too small: it has {size:,} bytes, and the image needs {image_size:,}. Use a larger one",
            USAGE,
        )


def write_card(target: Target, pieces: Sectors, nonce: bytes, advance: Callable[[int], None]) -> None:
    """Overwrite a card with `pieces`, and verify the result. Raises Failure.

    `nonce` is a few random bytes for the capacity check. `advance` is called with a byte count after each chunk is
    written, and again after the chunk is verified.
    """
    try:
        size = target.size()
        target.write(0, bytes(SECTOR))
        target.sync()
        _check_capacity(target, size, nonce)
        for offset in (0, size - _GPT_BYTES):  # erase any old GPT, which some firmware prefers to the MBR
            target.write(offset, bytes(_GPT_BYTES))
    except OSError as error:
        raise _failed(error) from error
    write_verified(target, {offset: content for offset, content in pieces.items() if offset}, advance)
    write_verified(target, {0: pieces[0]}, advance)


def write_verified(target: Target, pieces: Sectors, advance: Callable[[int], None] = lambda _: None) -> None:
    """Write all pieces, sync, and then read the pieces back to verify them. Raises Failure."""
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
                    f"the card returned wrong data near {offset // MIB} MiB. Unless the card was removed, it is "
                    "worn out or counterfeit: use another one",
                    DAMAGED,
                )
            advance(len(chunk))
    except OSError as error:
        raise _failed(error) from error


def _check_capacity(target: Target, size: int, nonce: bytes) -> None:
    """Detect a counterfeit card, which stores less than it reports.

    Such a card drops or wraps around writes beyond its real size. The check therefore writes to sectors all over the
    card, and reads each sector back. It is a sample: it finds addresses that wrap around at a power of two, but not
    single bad sectors.
    """
    # The stride is a power of two, so that a write that wraps around lands on another probe and destroys it.
    stride = 1 << (size // _EVEN_PROBES).bit_length()
    powers = (1 << bit for bit in range(MIB.bit_length(), (size - 1).bit_length()))
    offsets = sorted({*range(0, size, stride), *powers, size - SECTOR})
    probes = {offset: (nonce + offset.to_bytes(8)).ljust(SECTOR, b"\0") for offset in offsets}
    for offset, probe in probes.items():
        target.write(offset, probe)
    target.sync()
    if any(target.read(offset, SECTOR) != probe for offset, probe in probes.items()):
        raise Failure(
            f"the card claims {format_size(size)}, but does not store that much. Unless the card was removed, it is "
            "worn out or counterfeit: use another one",
            DAMAGED,
        )


def _failed(error: OSError) -> Failure:
    return Failure(
        f"the card failed or was removed while it was written ({error.strerror}): write it again, or use another one"
    )
