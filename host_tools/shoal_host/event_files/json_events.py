"""Reads events from JSON: one value per line, or the elements of one array.

`read_json_events` splits the input into values, and a `MakeEvent` function turns each into an event. With `event_of`,
the value is only the data, as in `{"celsius": 4.5}`. With `whole_event`, it is a *whole event*, as in `{"event_type":
"measured", "data": {"celsius": 4.5}}`. `read_whole_events` also accepts a *printed page*, which is the output of `shoal
read --json`.

The data is validated but not encoded again, so its numbers keep their digits. An array may be larger than memory, so
`_Array` finds its elements by counting brackets as the input arrives.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Any, Final

import msgspec

from shoal.base.patterns import STRING_CONTENT
from shoal.errors import InvalidRequest
from shoal.model.encoding.cbor import decode_cbor
from shoal.types import BINARY, JSON, Limits, NewEvent
from shoal_host.arguments.json_text import check_json_text
from shoal_host.event_files.lines import LINE_BYTES, Lines
from shoal_host.event_files.records import Record
from shoal_host.terminal.exits import one_line

MakeEvent = Callable[[bytes, str], NewEvent]
"""Creates an event from JSON text and the text's location in the file, which is used in error messages."""

_MARK: Final = re.compile(rb'["\[\]{},]')
_REST_OF_TEXT: Final = re.compile(STRING_CONTENT.encode())
_BLANK: Final = re.compile(rb"\s*")
_TABLE: Final = re.compile(rb"[^\[{]*[,;\t][^\[{]*")
"""Matches a line that looks like a CSV or TSV header rather than a JSON object or array."""
_ONE_ARRAY: Final = "--format jsonl reads each line as one value, even if the line is an array"
_PRINTED_PAGE: Final = re.compile(rf'\s*\{{(?:[^{{\["]|"{STRING_CONTENT}")*?"events"\s*:\s*\['.encode())
"""Matches the beginning of what `shoal read --json` and `shoal query --json` print, up to the first event."""
_NOT_FINITE: Final = re.compile(rb"(?i)nan|inf")
_TEXT_OR_NOT_FINITE: Final = re.compile(
    rf'(?P<text>"{STRING_CONTENT}"?)(?P<colon>\s*:)?|(?<![\w.+-])[-+]?(?:nan|inf|infinity)\b'.encode(),
    re.IGNORECASE,
)
"""Matches NaN or an infinity, or else a whole string, so that such words in a string stay. `colon` marks a key."""
_NAMES_COUNTED: Final = 20
"""The most field names that get their own count of missing readings. Further names share one count."""


class _WholeEvent(msgspec.Struct, forbid_unknown_fields=True):
    event_type: str
    data: msgspec.Raw = msgspec.Raw(b"")
    metadata: msgspec.Raw = msgspec.Raw(b"null")
    tags: list[str] | None = None
    event_id: str | None = None
    occurred_at: int | str | None = None
    # The remaining fields appear in shoal's own JSON output, so that such output can be appended again.
    data_base64: bytes | None = None
    data_content_type: str | None = None
    metadata_base64: bytes | None = None
    metadata_content_type: str = JSON
    clock_time: str | None = None
    epoch_us: Any = None
    timestamp: str | None = None
    stream_id: str | None = None
    version: Any = None
    position: Any = None
    recreated: bool = False
    check: str | None = None


class _PrintedPage(msgspec.Struct):
    events: list[msgspec.Raw]
    stream_id: str | None = None
    next: Any = None


class _Positioned(msgspec.Struct):
    position: int = 0


def whole_event(raw: bytes, place: str) -> NewEvent:
    """Parse a JSON object as a complete event, as sent in an append or as printed by a read. Raises InvalidRequest."""
    if raw.startswith(b'{"shoal":'):
        raise InvalidRequest(
            f"{place} is not an event, but part of an export: store the file with `shoal import`"
        )
    check_json_text(raw, place)
    try:
        whole = msgspec.json.decode(raw, type=_WholeEvent)
    except msgspec.ValidationError as error:
        raise InvalidRequest(f"{place} is not an event: {one_line(str(error))}") from error
    if whole.data_base64 is not None:
        data = whole.data_base64
        content_type = whole.data_content_type or BINARY
    elif whole.data:
        data = bytes(whole.data)
        content_type = JSON
    else:
        raise InvalidRequest(f"{place} is not an event: Object missing required field `data`")
    metadata: Any = None if bytes(whole.metadata) == b"null" else whole.metadata.copy()
    if whole.metadata_base64 is not None:
        metadata = decode_cbor(whole.metadata_base64, Limits(), "/metadata_base64")
    # An event that shoal printed has no `occurred_at`, and keeps the time that was printed with it.
    time = (whole.clock_time or whole.timestamp) if whole.occurred_at is None else whole.occurred_at
    return NewEvent(whole.event_type, data, metadata, whole.tags, whole.event_id, content_type, time)


def _with_nulls(raw: bytes) -> tuple[bytes, list[bytes]]:
    """Return `raw` with null for each NaN and infinity, and the name that precedes each of them."""
    names: list[bytes] = []
    name = b"data"

    def replaced(found: re.Match[bytes]) -> bytes:
        nonlocal name
        if found["text"] is None:
            names.append(name)
            return b"null"
        if found["colon"]:
            name = found["text"][1:-1]
        return found[0]

    return _TEXT_OR_NOT_FINITE.sub(replaced, raw) if _NOT_FINITE.search(raw) else raw, names


def allowing_nan(make: MakeEvent, no_readings: Counter[str]) -> MakeEvent:
    """Return `make` for JSON in which NaN and the infinities mean null. They are counted by name in `no_readings`."""

    def make_with_nulls(raw: bytes, place: str) -> NewEvent:
        try:
            return make(raw, place)
        except InvalidRequest:
            raw, names = _with_nulls(raw)
            if not names:
                raise
        event = make(raw, place)
        for name in map(bytes.decode, names):
            no_readings[name if name in no_readings or len(no_readings) < _NAMES_COUNTED else "..."] += 1
        return event

    return make_with_nulls


def read_whole_events(lines: Lines, no_readings: Counter[str], *, of_file: bool) -> Iterator[Record]:
    """Read events with all their fields from JSON input, which may also be the output of `shoal read --json`."""
    if _next_object(lines).strip() == b"{":  # a lone "{" starts an indented document, such as jq's output
        number = lines.number + 1
        document = bytearray()
        for piece in lines.pieces():
            document += piece
            if len(document) > LINE_BYTES:
                raise InvalidRequest(
                    f"line {number} begins a value that is too large: put each event on one line"
                )
        yield from _printed_events(bytes(document), number, lines.warn)
        return
    while _PRINTED_PAGE.match(_next_object(lines)):
        yield from _printed_events(next(lines), lines.number, lines.warn)
    yield from read_json_events(lines, allowing_nan(whole_event, no_readings), arrays=True, of_file=of_file)


def _next_object(lines: Lines) -> bytes:
    """Peek at the next line, and return it if it starts a JSON object. Otherwise return b"".

    Other lines are not read, because a line with a JSON array might not fit in memory.
    """
    return lines.beginning() if lines.beginning(0).lstrip().startswith(b"{") else b""


def _printed_events(document: bytes, number: int, warn: Callable[[str], None]) -> Iterator[Record]:
    """Yield the events in a page of `shoal read --json` output, oldest first."""
    try:
        page = msgspec.json.decode(document, type=_PrintedPage)
        positions = [msgspec.json.decode(raw, type=_Positioned).position for raw in page.events]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(
            f"line {number} is not what `shoal read --json` prints ({one_line(str(error))}): put each event on one line"
        ) from error
    if page.stream_id is not None and page.next is not None:
        warn(
            f"line {number} has only a part of the stream {page.stream_id!r}: "
            "give `shoal read` a larger --count, or use `shoal export`"
        )
    numbered = list(enumerate(page.events, 1))
    # Falling positions show that the page was read backward.
    if all(newer > older for newer, older in pairwise(positions)):
        numbered.reverse()
    for index, raw in numbered:
        event = whole_event(bytes(raw), f"event {index} in line {number}")
        yield Record(number, event, has_next=index != numbered[-1][0])


def event_of(common: NewEvent) -> MakeEvent:
    """Return a function that turns JSON text into a copy of the event `common`, with that text as its data."""

    def make(raw: bytes, place: str) -> NewEvent:
        check_json_text(raw, place)
        return msgspec.structs.replace(common, data=raw.strip(), data_content_type=JSON)

    return make


def read_json_events(
    lines: Lines, make: MakeEvent, *, arrays: bool, of_file: bool = False
) -> Iterator[Record]:
    """Yield the events in JSON Lines input or in a single JSON array. Raises InvalidRequest.

    If `arrays` is false, an array that fits on one line is treated as the data of one event.

    If the input is a file (`of_file`), a truncated last line is skipped. If it is a pipe, such a line is an error,
    because the writing process must have failed.
    """
    # `beginning(0)` peeks without waiting for the end of the line, which may hold a huge array. Even without `arrays`,
    # a first line that starts with "[" but is not complete JSON begins an array of events.
    if lines.beginning(0 if arrays else LINE_BYTES).lstrip().startswith(b"[") and (
        arrays or not _is_json(lines.beginning())
    ):
        for number, raw in _elements(lines.pieces(), lines.number + 1):
            yield Record(number, make(raw, f"line {number}"))
        return
    yield from _line_events(lines, make, of_file=of_file)


def _line_events(lines: Lines, make: MakeEvent, *, of_file: bool) -> Iterator[Record]:
    began = False
    for line in filter(bytes.strip, lines):
        try:
            event = make(line, f"line {lines.number}")
        except InvalidRequest as error:
            # Two kinds of damage are forgiven: a line that lost its start to the NUL bytes of a power cut, and a file's
            # half-written last line, provided that a valid line came before it.
            if (lines.follows_zeros and not _is_json(line)) or (
                of_file and began and not lines.has_end and _is_truncated(line)
            ):
                lines.warn(f"left out line {lines.number}, which is incomplete")
                continue
            if _TABLE.fullmatch(line):
                error.add_note("a table needs --format csv")
            raise
        if (lines.follows_zeros or not lines.has_end) and line.strip()[-1:].isdigit():
            # Part of this line may be missing. A truncated number would still parse, so warn.
            lines.warn_of_missing_part()
        began = True
        yield Record(lines.number, event)


def _is_truncated(line: bytes) -> bool:
    """Return whether `line` is a truncated JSON value."""
    text = _with_nulls(line)[0].decode(errors="ignore")  # the line may end in the middle of a character
    for rest in ("", "0"):  # appending "0" completes a number that was cut off, such as "1."
        try:
            msgspec.json.decode(text + rest)
        except (msgspec.DecodeError, RecursionError) as error:
            if "truncated" in str(error):
                return True
    return False


def _is_json(raw: bytes) -> bool:
    try:
        msgspec.json.decode(_with_nulls(raw)[0])
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False
    return True


def _elements(pieces: Iterable[bytes], line: int) -> Iterator[tuple[int, bytes]]:
    """Yield the line number and raw text of each element of the array that starts on line number `line`."""
    array = _Array(line)
    for piece in pieces:
        yield from array.feed(piece)
    if not array.closed:
        raise InvalidRequest(f"the array that begins in line {line} does not end: the file may be cut short")


class _Array:
    """Parses a streamed JSON array into its elements. It buffers at most one element and one input chunk."""

    def __init__(self, line: int) -> None:
        self.closed = False
        self._line = line
        self._held = bytearray()
        self._start = 0  # the current element's offset in `_held`; `_line` is its line number
        self._at = 0  # how far `_held` has been scanned
        self._depth = 0
        self._in_text = False

    def feed(self, piece: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the line number and text of each element that ends in `piece`.

        Raises InvalidRequest if an element is too large, or if text follows the array.
        """
        del self._held[: self._start]
        self._held += piece
        self._at -= self._start
        self._start = 0
        while not self.closed and (mark := self._next_mark()):
            if mark in b"[{":
                self._depth += 1
                if self._depth == 1:
                    self._start = self._at
            elif mark in b"]}":
                self._depth -= 1
                self.closed = self._depth == 0
            if self.closed or (mark == b"," and self._depth == 1):
                yield from self._element(self._at - 1)
        if self.closed and self._held[self._start :].strip():
            self._skip_blank()
            raise InvalidRequest(f"line {self._line} continues after the end of the array; {_ONE_ARRAY}")
        if len(self._held) - self._start > LINE_BYTES:
            raise InvalidRequest(f"line {self._line} begins a value that is too large for an event")

    def _next_mark(self) -> bytes:
        """Consume and return the next bracket or comma outside a string, or return b"" if none is buffered."""
        while True:
            if self._in_text:
                self._at = _REST_OF_TEXT.match(self._held, self._at).end()  # type: ignore[union-attr] # always matches
                if self._held[self._at : self._at + 1] != b'"':
                    return b""
                self._at += 1
                self._in_text = False
            found = _MARK.search(self._held, self._at)
            if found is None:
                self._at = len(self._held)
                return b""
            self._at = found.end()
            if found[0] != b'"':
                return found[0]
            self._in_text = True

    def _element(self, end: int) -> Iterator[tuple[int, bytes]]:
        """Yield the element that ends at offset `end`, unless it is empty because of an extra comma."""
        self._skip_blank()
        element = bytes(self._held[self._start : end])
        if element:
            yield self._line, element
        self._line += element.count(b"\n")
        self._start = end + 1

    def _skip_blank(self) -> None:
        """Advance `_start` past the white space before the current element."""
        blank = _BLANK.match(self._held, self._start)
        if blank is not None:
            self._line += blank[0].count(b"\n")
            self._start = blank.end()
