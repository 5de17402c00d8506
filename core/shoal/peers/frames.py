"""The framing of messages between peers, inside TLS. This module does no I/O.

A frame is a 4-byte big-endian length of the rest, a byte of flags, and one CBOR item as its body. The flags are 1 for
an LZ4-compressed body, 2 for a control message of the transport, and 4 if the body continues in the next frame. CBOR
tags are refused, because some have unbounded decoding cost.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from struct import Struct
from typing import Any, Final, NamedTuple, NoReturn

import cbor2
import lz4.block
import msgspec

FRAME_BYTES_MAX: Final = 32 * 1024 * 1024
"""The maximum size of a frame, before and after decompression. Any entry that a cluster accepts fits in one frame."""
VALUE_BYTES_MAX: Final = 640 * 1024 * 1024
"""The maximum size of a value that is split across several frames.

An example is a large log entry that a node wrote before it joined a cluster.
"""
DEPTH_MAX: Final = 16
COMPRESS_BYTES_MIN: Final = 4096

_LZ4 = 1
_CONTROL = 2
_CONTINUED = 4
_HEAD: Final = Struct(">IB")
_SIZE: Final = Struct("<I")  # the size prefix that python-lz4 puts before a block
_LZ4_RATIO_MAX: Final = 255
"""The highest compression ratio that LZ4 can achieve. A block that declares more is refused, to save memory."""
_USEFUL_RATIO_MAX: Final = 7 / 8
"""A body is sent compressed only if that shrinks it below this share of its size."""


class FrameError(ValueError):
    """An incoming or outgoing frame is invalid or exceeds the limits. The connection cannot continue."""


class ControlMessage(NamedTuple):
    """A control message of the transport, such as a hello or a ping."""

    value: Any


def pack(message: Any) -> Any:
    """Convert a msgspec struct to plain values. Byte strings are left unchanged."""
    return msgspec.to_builtins(message, builtin_types=(bytes,))


def unpack(value: Any, kind: Any) -> Any:
    """Reverse `pack`. `kind` is a struct type or a union of tagged struct types. Raises FrameError."""
    try:
        return msgspec.convert((value,), _holder_of(kind), builtin_types=(bytes,)).value
    except (msgspec.ValidationError, UnicodeError, RecursionError, OverflowError) as error:
        raise FrameError(f"invalid peer message: {error}") from None


@cache
def _holder_of(kind: Any) -> Any:
    """Wrap the type `kind` in a struct with one field. msgspec caches its type analysis for structs, but not unions."""
    return msgspec.defstruct("Holder", [("value", kind)], array_like=True)


def encode(value: Any) -> bytes:
    """Encode a plain value or a `ControlMessage` as one or more frames. Raises FrameError if it is too large."""
    flags = 0
    if isinstance(value, ControlMessage):
        flags = _CONTROL
        value = value.value
    body = cbor2.dumps(value)
    if len(body) > VALUE_BYTES_MAX:
        raise FrameError(f"a value of {len(body)} bytes is too large: at most {VALUE_BYTES_MAX} can be sent")
    if len(body) >= FRAME_BYTES_MAX:
        return b"".join(_pieces(body, flags))
    if len(body) > COMPRESS_BYTES_MIN:
        block = lz4.block.compress(body)
        if len(block) < len(body) * _USEFUL_RATIO_MAX:
            flags = flags | _LZ4
            body = block
    return _HEAD.pack(1 + len(body), flags) + body


def _pieces(body: bytes, flags: int) -> Iterator[bytes | memoryview]:
    size = FRAME_BYTES_MAX - 1
    for start in range(0, len(body), size):
        piece = memoryview(body)[start : start + size]
        yield _HEAD.pack(1 + len(piece), flags | (_CONTINUED if start + size < len(body) else 0))
        yield piece


class Decoder:
    """Splits a byte stream into values. `bytes_max` limits the frame size and may be raised between frames.

    While `bytes_max` is below `FRAME_BYTES_MAX`, each value must fit in one frame. Otherwise a peer could evade the
    limit by splitting a value.
    """

    def __init__(self, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        # `_parts` has the bytes of an incomplete frame, and `_begun` the bodies of an incomplete value's frames.
        self._parts: list[bytes] = []
        self._waiting_bytes = 0
        self._wanted_bytes = _HEAD.size
        self._begun: list[bytes] = []
        self._begun_bytes = 0

    @property
    def unfinished(self) -> bool:
        """Whether a value has been received only in part."""
        return self._waiting_bytes > 0 or bool(self._begun)

    def feed(self, data: bytes) -> list[Any]:
        """Add received bytes, and return the values that are now complete.

        Raises FrameError, after which the decoder is unusable.
        """
        self._parts.append(data)
        self._waiting_bytes += len(data)
        if self._waiting_bytes < self._wanted_bytes:
            return []  # join the parts only when the frame is complete, to avoid quadratic cost
        whole = b"".join(self._parts) if len(self._parts) > 1 else data
        values = []
        at = 0
        self._wanted_bytes = _HEAD.size
        while len(whole) - at >= self._wanted_bytes:
            length, flags = _HEAD.unpack_from(whole, at)
            self._check(length, flags)
            # The length counts the flags and the body, but not its own four bytes.
            end = at + 4 + length
            if end > len(whole):
                self._wanted_bytes = end - at
                break
            body = whole[at + _HEAD.size : end]
            if flags & _CONTINUED:
                self._begin(body)
            else:
                values.append(self._value(self._ended(body), flags))
            at = end
        rest = whole[at:]
        self._parts = [rest]
        self._waiting_bytes = len(rest)
        return values

    def _check(self, length: int, flags: int) -> None:
        if not 1 < length <= self.bytes_max:
            raise FrameError(f"frame length {length} is invalid: it must be 2 to {self.bytes_max} bytes")
        # A value that is split across frames is never compressed.
        if flags > _LZ4 | _CONTROL | _CONTINUED or (flags & _LZ4 and (flags & _CONTINUED or self._begun)):
            raise FrameError(f"a frame's flags ({flags}) are unknown or cannot be combined")

    def _begin(self, piece: bytes) -> None:
        """Buffer a piece of a value that continues in the next frame."""
        self._begun_bytes += len(piece)
        if self.bytes_max < FRAME_BYTES_MAX or self._begun_bytes > VALUE_BYTES_MAX:
            raise FrameError(
                f"a value is too large: it already has {self._begun_bytes} bytes, "
                "and it continues in the next frame"
            )
        self._begun.append(piece)

    def _ended(self, piece: bytes) -> bytes:
        """Return the complete value: the pieces buffered from earlier frames, followed by the last `piece`."""
        if not self._begun:
            return piece
        begun = self._begun
        self._begun = []
        self._begun_bytes = 0
        return b"".join([*begun, piece])

    def _value(self, body: bytes, flags: int) -> Any:
        if flags & _LZ4:
            body = self._decompressed(body)
        try:
            value = cbor2.loads(body, max_depth=DEPTH_MAX, allow_indefinite=False, **_NO_TAGS)
        except (cbor2.CBORError, ValueError, TypeError, OverflowError, RecursionError) as error:
            raise FrameError(f"a frame is not valid CBOR or exceeds the limits: {error}") from None
        return ControlMessage(value) if flags & _CONTROL else value

    def _decompressed(self, block: bytes) -> bytes:
        size = _SIZE.unpack_from(block)[0] if len(block) > _SIZE.size else 0
        if not 0 < size <= min(self.bytes_max, _LZ4_RATIO_MAX * len(block)):
            raise FrameError(
                f"an LZ4 block of {len(block)} bytes declares an invalid uncompressed size of {size}"
            )
        try:
            raw: bytes = lz4.block.decompress(block)
        except (lz4.block.LZ4BlockError, ValueError) as error:
            raise FrameError(f"an LZ4 block is damaged: {error}") from None
        return raw


def _refuse(*_args: object) -> NoReturn:
    raise ValueError("a tag")


_NO_TAGS: Final[dict[str, Any]] = {
    # cbor2 does not call `tag_hook` for its built-in tags, so they must be overridden one by one.
    "semantic_decoders": dict.fromkeys((*range(1100), 43000, 55799), _refuse),
    "tag_hook": _refuse,
}
