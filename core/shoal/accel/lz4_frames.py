"""LZ4 frames in pure Python. They follow github.com/lz4/lz4, doc/lz4_Frame_format.md and doc/lz4_Block_format.md.

A *frame* is a header, blocks that each begin with their size, a size of 0, and optionally a checksum. A compressed
block is a series of *sequences*, each of which has three parts:

1. The *token* is one byte. Its high four bits count the literals, and its low four are the match's length minus 4. The
   value 15 means that the number continues in extra bytes.
2. The *literals* are bytes that go to the output as they are.
3. The *match* repeats earlier output, from a two-byte *offset* back. A block's last sequence has no match.
"""

from __future__ import annotations

from collections.abc import Iterator

from shoal.accel.xxh import Xxh32

_MAGIC = 0x184D2204
_SKIPPABLE_MAGIC = 0x184D2A50  # the lowest four bits may have any value
_WINDOW_BYTES = 1 << 16
_UNCOMPRESSED = 1 << 31
# These are the bits of the flags, which are the first byte after the magic number.
_VERSION = 64
_INDEPENDENT = 32
_BLOCK_CHECKSUM = 16
_CONTENT_SIZE = 8
_CONTENT_CHECKSUM = 4
_DICTIONARY = 1


class CutOff(Exception):
    """The input ends within a frame."""


class Damaged(Exception):
    """The input is not a valid frame."""


class Compressor:
    """Writes one frame of independent 64 KiB blocks, with a checksum of the content."""

    def __init__(self) -> None:
        # The second byte selects blocks of up to 64 KiB.
        descriptor = bytes([_VERSION | _INDEPENDENT | _CONTENT_CHECKSUM, 4 << 4])
        self._header = _u32(_MAGIC) + descriptor + bytes([_header_checksum(descriptor)])
        self._pending = bytearray()
        self._checksum = Xxh32()

    def compress(self, data: bytes) -> bytes:
        """Add `data`, and return the blocks that are complete."""
        self._pending += data
        return self._blocks(_WINDOW_BYTES)

    def flush(self) -> bytes:
        """Return the rest of the frame."""
        return self._blocks(1) + _u32(0) + _u32(self._checksum.value())

    def _blocks(self, least_bytes: int) -> bytes:
        parts = [self._header]
        self._header = b""
        while len(self._pending) >= least_bytes:
            raw = bytes(self._pending[:_WINDOW_BYTES])
            del self._pending[:_WINDOW_BYTES]
            self._checksum.update(raw)
            block = _compress_block(raw)
            parts += (
                (_u32(len(block)), block) if len(block) < len(raw) else (_u32(len(raw) | _UNCOMPRESSED), raw)
            )
        return b"".join(parts)


def decompress(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the blocks of all frames. Raises CutOff or Damaged."""
    source = _Source(chunks)
    while True:
        magic = source.number(4)
        if magic == _MAGIC:
            yield from _frame(source)
        elif magic & ~15 == _SKIPPABLE_MAGIC:
            for left in range(source.number(4), 0, -_WINDOW_BYTES):
                source.read(min(left, _WINDOW_BYTES))
        else:
            raise Damaged("a frame does not begin with the magic number")
        if not source.has(1):
            return


class _Source:
    """Reads exact numbers of bytes from chunks of any size."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._buffer = bytearray()

    def has(self, size: int) -> bool:
        while len(self._buffer) < size and (chunk := next(self._chunks, None)) is not None:
            self._buffer += chunk
        return len(self._buffer) >= size

    def read(self, size: int) -> bytes:
        if not self.has(size):
            raise CutOff
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size), "little")


def _frame(source: _Source) -> Iterator[bytes]:
    flags, sizes = descriptor = source.read(2)
    # The reserved bits must be 0. The high half of `sizes` is 4 to 7, for blocks of up to 64 KiB to 4 MiB.
    if flags & 0b11000010 != _VERSION or sizes & 0b11001111 != 4 << 4:
        raise Damaged("a frame has an invalid header")
    content_size = source.read(8 if flags & _CONTENT_SIZE else 0)
    descriptor += content_size + source.read(4 if flags & _DICTIONARY else 0)
    if source.number(1) != _header_checksum(descriptor):
        raise Damaged("the checksum of a header is wrong")
    block_bytes = 1 << 8 + 2 * (sizes >> 4)
    checksum = Xxh32()
    window = b""
    total = 0
    while header := source.number(4):
        if header & ~_UNCOMPRESSED > block_bytes:
            raise Damaged("a block is larger than its frame allows")
        block = source.read(header & ~_UNCOMPRESSED)
        if flags & _BLOCK_CHECKSUM and source.number(4) != Xxh32(block).value():
            raise Damaged("the checksum of a block is wrong")
        if not header & _UNCOMPRESSED:
            block = _decompress_block(block, window, block_bytes)
        if not flags & _INDEPENDENT:
            window = (window + block)[-_WINDOW_BYTES:]
        if flags & _CONTENT_CHECKSUM:
            checksum.update(block)
        total += len(block)
        yield block
    if int.from_bytes(content_size, "little") not in (0, total):
        raise Damaged("a frame does not have the size that its header states")
    if flags & _CONTENT_CHECKSUM and source.number(4) != checksum.value():
        raise Damaged("the checksum of the content is wrong")


def _decompress_block(block: bytes, window: bytes, max_bytes: int) -> bytes:
    out = bytearray(window)
    at = 0
    limit = len(window) + max_bytes
    try:
        while True:
            token = block[at]
            literals, at = _read_length(block, at + 1) if token >= 0xF0 else (token >> 4, at + 1)
            out += block[at : at + literals]
            at += literals
            if at == len(block) and len(out) <= limit:
                return bytes(out[len(window) :])
            offset = block[at] | block[at + 1] << 8
            length, at = _read_length(block, at + 2) if token & 15 == 15 else (token & 15, at + 2)
            length += 4
            start = len(out) - offset
            if start < 0 or len(out) + length > limit:
                raise Damaged("a match lies outside its block")
            if length <= offset:
                out += out[start : start + length]
            # The match is longer than its offset, so repeat the last `offset` bytes to fill it. An offset of 0 yields
            # zeros, as in the lz4 library.
            else:
                run = out[start:] or b"\0"
                out += (run * (length // len(run) + 1))[:length]
    except IndexError:
        raise Damaged("a block ends within a sequence") from None


def _compress_block(raw: bytes) -> bytes:
    out = bytearray()
    last_seen_at: dict[bytes, int] = {}
    literals_start = 0
    at = 0
    # LZ4 requires the last match to begin at least 12 bytes before the block's end, and to end at least 5 bytes before
    # the block's end.
    last_start = len(raw) - 12
    last_end = len(raw) - 5
    while at <= last_start:
        key = raw[at : at + 4]
        earlier = last_seen_at.get(key)
        last_seen_at[key] = at
        if earlier is None:
            at += 1 + (at - literals_start >> 6)  # move faster through data that does not compress
            continue
        offset = at - earlier
        end = at + 4
        while end + 16 <= last_end and raw[end : end + 16] == raw[end - offset : end - offset + 16]:
            end += 16
        while end < last_end and raw[end] == raw[end - offset]:
            end += 1
        literals = at - literals_start
        length = end - at - 4
        out.append(min(literals, 15) << 4 | min(length, 15))
        out += (
            _long_length(literals)
            + raw[literals_start:at]
            + offset.to_bytes(2, "little")
            + _long_length(length)
        )
        literals_start = at = end
    literals = len(raw) - literals_start
    out.append(min(literals, 15) << 4)
    return bytes(out + _long_length(literals) + raw[literals_start:])


def _long_length(length: int) -> bytes:
    """Return the extra bytes that encode a length too large for the four bits in a sequence's token."""
    return b"" if length < 15 else b"\xff" * ((length - 15) // 255) + bytes([(length - 15) % 255])


def _read_length(block: bytes, start: int) -> tuple[int, int]:
    """Decode the extra length bytes at `start`. Return the total length and the offset after those bytes."""
    at = start
    while block[at] == 255:
        at += 1
    return 15 + 255 * (at - start) + block[at], at + 1


def _header_checksum(descriptor: bytes) -> int:
    return Xxh32(descriptor).value() >> 8 & 255


def _u32(value: int) -> bytes:
    return value.to_bytes(4, "little")
