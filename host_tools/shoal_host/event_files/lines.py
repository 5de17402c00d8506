"""Reads the numbered lines of a file or a pipe as they arrive."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import BinaryIO, Final, Self

from shoal.errors import InvalidRequest
from shoal.system.text_files import beginning_of_text
from shoal_host.event_files.cells import shown

LINE_BYTES: Final = 64 * 1024 * 1024
"""The maximum length of a line, which bounds memory use. It exceeds the size of any valid event."""
_READ_BYTES: Final = 256 * 1024
_ZEROS: Final = re.compile(rb"\0+")


class FilePart:
    """Reads the bytes at some `offsets` of a file, whatever else reads the file or adds to it meanwhile."""

    def __init__(self, file: BinaryIO, offsets: range) -> None:
        self._file = file
        self._left = offsets

    def read(self, most: int) -> bytes:
        """Return the next bytes, or b"" at the end."""
        self._file.seek(self._left.start)
        chunk = self._file.read(len(self._left[:most]))
        self._left = self._left[len(chunk) :]
        return chunk


class Lines:
    """Iterates over the lines of `source`, without line ends or a byte-order mark.

    `number` is the current line number. Raises InvalidRequest for binary input or a line longer than `LINE_BYTES`.

    A power cut can leave NUL bytes in a file. If a line contains any, only the text after the last one is kept, and
    `warn` is called.

    Set `growing` if the file is still being written. The last line is then not returned unless it has a line end.
    `on_read` is called before each read from `source`.
    """

    def __init__(
        self,
        source: BinaryIO | FilePart,
        warn: Callable[[str], None],
        *,
        growing: bool = False,
        on_read: Callable[[], object] = int,
    ) -> None:
        self.number = 0
        self.warn = warn
        self.growing = growing
        self.is_file = isinstance(source, FilePart)  # whether all lines are there, so that no read waits
        self.has_end = True  # whether the last line returned ended with a line break
        # True if NUL bytes came directly before the last line returned. The start of that line may be missing.
        self.follows_zeros = False
        self._last_has_end = True
        """It becomes false if the source ends without a line break."""
        self._ended = False
        self._on_read = on_read
        self._read = getattr(source, "read1", source.read)
        self._ready: deque[bytes] = deque()
        """The complete lines that have been read, but not yet returned."""
        self._rest = bytearray()
        """The beginning of the line that follows them."""
        self._began = False
        self._in_pieces = False
        self._after_return = False
        """Whether the previous chunk ended with a carriage return."""

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> bytes:
        while not self._ready and self._fill():
            if len(self._rest) > LINE_BYTES:
                raise InvalidRequest(
                    f"line {self.number + 1} is longer than {LINE_BYTES:,} bytes, which is too large for an event"
                )
        if not self._ready:
            raise StopIteration
        self.number += 1
        cut, zeros, line = self._ready.popleft().rpartition(b"\0")
        # Only the source's very last line can lack a line break.
        self.has_end = bool(self._ready) or self._last_has_end
        self.follows_zeros = bool(zeros)
        if zeros:
            text = cut.replace(b"\0", b"").decode(errors="replace").strip()
            also = f", and the incomplete {shown(text)} before them" if text else ""
            self.warn(f"left out zero bytes in line {self.number} (typical of a power cut){also}")
        if self.growing and not self.has_end and line.strip():
            self.warn(f"held back line {self.number} until it has a line end")
            return b""
        return line

    def ahead(self, count: int) -> Iterator[list[bytes]]:
        """Peek at the next `count` lines, without consuming them.

        First yield a list of the lines that are already buffered. After each further read, yield the list so far. Stop
        once the list has `count` lines or the input ends.
        """
        while True:
            yield [line.rpartition(b"\0")[2] for line in islice(self._ready, count)]
            if self._ended or len(self._ready) >= count or len(self._rest) > LINE_BYTES:
                return
            self._fill()

    def warn_of_missing_part(self) -> None:
        """Warn if the line most recently returned may lack its start or its end. The line is stored anyway."""
        if not self.has_end:
            self.warn(
                f"line {self.number} has no line end and may be half written; it is stored as it is, and --growing "
                "would hold it back"
            )
        elif self.follows_zeros:
            self.warn(
                f"line {self.number} has zero bytes; only what follows them was stored: check that the row is whole"
            )

    def has_more(self) -> bool:
        """Return whether a non-blank line is buffered.

        Always returns True once `pieces()` has been called, because that method stops the splitting into lines.
        """
        return self._in_pieces or any(line.strip() for line in self._ready)

    def beginning(self, most: int = LINE_BYTES) -> bytes:
        """Peek at the next non-blank line. A line longer than `most` bytes may be returned truncated."""
        ended = False
        while True:
            while self._ready and not self._ready[0].strip():
                next(self)
            if self._ready:
                return self._ready[0]
            if ended or len(self._rest) > most:
                return bytes(self._rest)
            ended = not self._fill()

    def pieces(self) -> Iterator[bytes]:
        """Yield the rest of the source with Unix line ends, in pieces that may begin and end anywhere."""
        self._in_pieces = True
        while True:
            if self._ready:
                yield b"\n".join(self._ready) + b"\n"
                self._ready.clear()
            if self._rest:
                yield bytes(self._rest)
                self._rest.clear()
            if not self._fill():
                yield from self._ready  # the last line, which had no line end
                self._ready.clear()
                return

    def _fill(self) -> bool:
        """Read the available bytes, blocking if there are none. Return False at the end of the source."""
        self._on_read()
        chunk = b"" if self._ended else self._read(_READ_BYTES)
        if not self._began:
            chunk = self._begin(chunk)
        elif not chunk:
            self._ended = True
            if self._rest:
                self._ready.append(bytes(self._rest))
                self._rest.clear()
                self._last_has_end = False
            return False
        if b"\0" in chunk:
            chunk = _ZEROS.sub(b"\0", chunk)  # collapse runs of zero bytes, which pad preallocated files
        chunk = self._with_one_line_end(chunk)
        first, *others = chunk.split(b"\n")
        self._rest += first
        if others:
            self._ready.append(bytes(self._rest))
            *complete, last = others
            self._ready += complete
            self._rest = bytearray(last)
        return True

    def _begin(self, chunk: bytes) -> bytes:
        while len(chunk) < 3 and chunk[:1] > b"\x7f" and (more := self._read(_READ_BYTES)):
            chunk += more  # a byte-order mark may be split across reads
        self._began = True
        if chunk.startswith(b"\0" * 4):
            return chunk  # this is not text in any encoding, so do not try to detect one
        try:
            return beginning_of_text(chunk)
        except ValueError as error:
            raise InvalidRequest(str(error)) from error

    def _with_one_line_end(self, chunk: bytes) -> bytes:
        """Return `chunk` with Unix line ends, even if a CRLF is split between two chunks."""
        if self._after_return:
            chunk = chunk.removeprefix(b"\n")
        self._after_return = chunk.endswith(b"\r")
        return chunk.replace(b"\r\n", b"\n").replace(b"\r", b"\n") if b"\r" in chunk else chunk
