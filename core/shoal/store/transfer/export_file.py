"""The lossless format of exports and archives: JSON Lines, optionally in Zstandard or LZ4 frames.

A file has a header line, a line for each event, and an end line. Each line ends with the field `check`, a running
CRC-32 of the file up to that point, excluding the `check` fields. A reader therefore detects a corrupted line before
using it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain, islice
from tempfile import SpooledTemporaryFile
from typing import Any, BinaryIO, Final, Literal, cast
from zlib import crc32

import msgspec
from msgspec import UNSET, UnsetType

from shoal.accel import archive
from shoal.base.text import escape_controls
from shoal.errors import InvalidRequest, StorageError
from shoal.model import event_json
from shoal.store.transfer.renaming import Renaming
from shoal.system.scratch import scratch_directory, scratch_error
from shoal.types import JSON, Event, Snapshot

Compression = Literal["zstd", "lz4"]

FORMAT: Final = 1
LINE_BYTES: Final = 32 * 1024 * 1024
"""The maximum length of a line in an export file. The largest snapshot fits, even in base64."""
FILE_BYTES: Final = 64 * 10**9
"""The default limit for the size of a file after decompression."""
DELETED_CHARACTERS: Final = 2_000_000
"""The most characters of all names in the end line. Even with escapes, they fit into `LINE_BYTES`."""
NAMES_BYTES: Final = 16 * 1024 * 1024
"""The most bytes that the types and tags of removed events may take in a file. Both limits fit into one line."""
SUFFIXES: Final[dict[str, Compression | None]] = {".jsonl": None, ".jsonl.zst": "zstd", ".jsonl.lz4": "lz4"}

COMPRESSION_MAGIC: Final[dict[bytes, Compression]] = {b"\x28\xb5\x2f\xfd": "zstd", b"\x04\x22\x4d\x18": "lz4"}
MOST_CUT_SHORT: Final = 1_000
"""How many streams the end line names as cut short. An import stops when it has refused that many."""
_COPY_MEMORY_BYTES: Final = 4 * 1024 * 1024
_PIECE_BYTES: Final = 256 * 1024
_CHECK: Final = b',"check":"%08x"}'
_LINES_AT_ONCE: Final = 100
_LINE_END: Final = _CHECK + b"\n"
_CHECK_BYTES: Final = len(_CHECK % 0)
_OWN_LINE: Final = b'{"shoal":'
"""How the lines begin that hold no event, such as the header. A placeholder's line begins so too."""
_END_LINE: Final = b'{"shoal":"end",'
_PLACEHOLDER_LINE: Final = b'{"shoal":null,'
_ERROR_LINE: Final = b'{"error":'
"""How the last line begins if damage has interrupted an export over HTTP."""
_FAILURE_LINE: Final = b'{"failure":'
"""The same for other causes. Older releases take every `_ERROR_LINE` for damage, and would advise a salvage."""
_FAILURE_CHARACTERS: Final = 2_000


class DamagedFile(StorageError):
    """A file is cut off, changed, too large or not in this format. `facts["line"]` is the line's number."""


class RemovedNames(msgspec.Struct, frozen=True):
    """The types and tags of the events that retention or scavenging has removed from any stream of a store."""

    types: list[str] = []
    tags: list[str] = []


NO_NAMES: Final = RemovedNames()


class Header(msgspec.Struct, frozen=True, tag_field="shoal", tag="header"):
    """The first line. `origin` says where the events come from and how they were selected.

    `removed` and `has_deleted_streams` are UNSET unless the file is a whole export whose node could tell them.
    """

    kind: Literal["export", "archive"] = "export"
    origin: dict[str, Any] = {}
    format: int = FORMAT
    has_deleted_streams: bool | UnsetType = UNSET
    removed: RemovedNames | UnsetType = UNSET

    @property
    def selects_within_streams(self) -> bool:
        """Whether the file may lack events in the middle or at the end of a stream."""
        return not {"since", "until", "types"}.isdisjoint(self.origin)

    @property
    def may_have_gaps(self) -> bool:
        """Whether only the whole file shows which of its streams lack later events."""
        return self.selects_within_streams or "placeholders" in self.origin

    @property
    def may_lack_beginnings(self) -> bool:
        """Whether the file may lack the first events of any stream, although the original had them."""
        return self.selects_within_streams or "after" in self.origin


class Beginning(msgspec.Struct, frozen=True):
    """A record in an export file which says that a stream's events before `version` were removed.

    The record precedes the stream's first event. `snapshot`, if present, covers the removed events. If the stream
    is `recreated`, the earlier events were deleted, so it lacks nothing. With `is_selected`, which no file states,
    the original still had the earlier events, and a selection has left them out.
    """

    stream_id: str
    version: int
    snapshot: Snapshot | None = None
    recreated: bool = False
    is_selected: bool = False


class _EventLine(event_json.ReadEvent):
    # A `Beginning` with `recreated` is a field of its event, because older releases take a line for a lack of events.
    recreated: bool = False


class _Beginning(msgspec.Struct, tag_field="shoal", tag="beginning"):
    stream_id: str
    version: int
    snapshot: event_json.ReadSnapshot | None


class DeletedStreams:
    """The streams that were deleted while an export ran. The file may have all, some or none of their events.

    `unnamed` counts those for which the end line has no room.
    """

    def __init__(self, names: Iterable[str] = (), unnamed: int = 0) -> None:
        self.names: list[str] = []
        self.unnamed = unnamed
        self._characters = 0
        for name in names:
            self.add(name)

    def add(self, name: str) -> None:
        """Name or count one more stream."""
        self._characters += len(name)
        if self._characters <= DELETED_CHARACTERS:
            self.names.append(name)
        else:
            self.unnamed += 1


class _End(msgspec.Struct, tag_field="shoal", tag="end", omit_defaults=True):
    events: int
    deleted_streams: list[str] = []
    more_deleted_streams: int = 0
    removed: RemovedNames | None = NO_NAMES
    cut_short: list[str] = []


_encode: Final = msgspec.json.Encoder().encode
_decode_event: Final = msgspec.json.Decoder(_EventLine).decode
_decode_own: Final = msgspec.json.Decoder(Header | _Beginning | _End).decode


def compression_of(name: str) -> Compression | None:
    """Return the compression that a file name's suffix chooses. Raises InvalidRequest."""
    for suffix, compression in SUFFIXES.items():
        if name.lower().endswith(suffix):
            return compression
    raise InvalidRequest(f"the file name {name!r} must end with one of {', '.join(SUFFIXES)}")


class Writer:
    """Encodes an export file in parts.

    Each part is compressed separately, so the compressor uses no memory between parts.
    """

    def __init__(self, header: Header, compression: Compression | None) -> None:
        self.events = 0
        self._compression = compression
        self._check = 0
        self._header: list[object] = [header]
        """The header, until the first part has taken it."""
        self._is_recreated = False
        """Whether the next event's line must say that its stream was recreated."""

    def encode(self, items: Iterable[Event | Beginning]) -> bytes:
        """Return the next part of the file. Raises InvalidRequest if an item is too large for a line."""
        return self._part(self._lines(items))

    def _lines(self, items: Iterable[Event | Beginning]) -> Iterator[object]:
        """Yield the fields of each line. An event has those of an HTTP response, but always with `clock_time`."""
        for item in items:
            if isinstance(item, Event):
                shown = event_json.event_as(event_json.RecordedEvent, item, JSON, timed=True)
            elif item.recreated:
                self._is_recreated = True
                continue
            else:
                snapshot = item.snapshot and event_json.snapshot(item.snapshot, JSON)
                place = {"stream_id": item.stream_id, "version": item.version}
                yield {"shoal": "beginning"} | place | {"snapshot": snapshot}
                continue
            self.events += 1
            if shown.lost is True or self._is_recreated:
                yield _marked(shown, recreated=self._is_recreated)
                self._is_recreated = False
            else:
                yield shown

    def _part(self, lines: Iterable[object]) -> bytes:
        """Encode the lines, add their checksums, and compress them."""
        waiting = chain(self._header, lines)
        self._header = []
        # The copies of a few lines stay in the processor's cache, and need no fresh pages from the kernel.
        runs = iter(lambda: [*islice(waiting, _LINES_AT_ONCE)], [])
        return self.compressed(b"".join(map(self._checked, runs)))

    def _checked(self, lines: list[object]) -> bytes:
        # JSON has line breaks only between tokens, where a space means the same. It has no zero byte, so that marks
        # the ends of the lines. Their closing braces are left off, and `_LINE_END` puts them back after `check`.
        text = b"\0".join([*map(_encode, lines), b""])
        *of_lines, _ = text.replace(b"\n", b" ").replace(b"\r", b" ").split(b"}\0")
        del text
        if max(map(len, of_lines), default=0) + _CHECK_BYTES > LINE_BYTES:
            raise InvalidRequest(
                f"an event or snapshot exceeds the {LINE_BYTES:,} bytes that a line of an export may have: "
                "use `shoal backup` instead"
            )
        pieces: list[bytes] = []
        check = self._check
        for fields in of_lines:
            check = crc32(fields, check)
            pieces += fields, _LINE_END % check
        self._check = check
        return b"".join(pieces)

    def compressed(self, part: bytes) -> bytes:
        """Return whole lines in the file's compression. Raises InvalidRequest if its library is missing."""
        try:
            return archive.compress(part, self._compression) if part and self._compression else part
        except archive.MissingLibrary as error:
            raise InvalidRequest(str(error), pointer="format") from error

    def failure(self, reason: str) -> bytes:
        """Return the final bytes of a file that cannot be completed."""
        return self.compressed(b"%b%b}\n" % (_FAILURE_LINE, msgspec.json.encode(reason)))

    def end(
        self,
        deleted: DeletedStreams | None = None,
        removed: RemovedNames | None = NO_NAMES,
        cut_short: Iterable[str] = (),
    ) -> bytes:
        """Return the file's final bytes, which include the end line.

        Without them, readers refuse the file as truncated. `removed` has the names that must be added to those of the
        header, and is None if they are too many. `cut_short` has the streams whose last events were not selected.
        """
        deleted = deleted or DeletedStreams()
        return self._part([_End(self.events, deleted.names, deleted.unnamed, removed, [*cut_short])])


def _marked(shown: event_json.RecordedEvent, *, recreated: bool) -> dict[str, Any]:
    """Return the fields of the line of a placeholder, or of the first event of a recreated stream."""
    # Releases that would take a placeholder for an event refuse its first field.
    fields: dict[str, Any] = {"shoal": None} if shown.lost is True else {}
    fields |= {name: value for name, value in msgspec.structs.asdict(shown).items() if value is not UNSET}
    return fields | {"recreated": True} if recreated else fields


def _renamed_header(header: Header, renaming: Renaming) -> Header:
    origin = {**header.origin}
    if isinstance(archived := origin.get("stream_id"), str):
        origin["stream_id"] = renaming(archived)
    if not renaming.add:
        return msgspec.structs.replace(header, origin=origin)
    # The file is now only a part of a store. What the site has removed must not fail the queries of a centre, which
    # probably has those events.
    return Header(header.kind, origin | {"stream_pattern": f"{renaming.add}*"})


def _rename(item: _EventLine | Header | _Beginning | _End, renaming: Renaming) -> None:
    if isinstance(item, _End):
        item.deleted_streams = [*map(renaming, item.deleted_streams)]
        item.cut_short = [*map(renaming, item.cut_short)]
        if renaming.add:  # as in the header
            item.removed = NO_NAMES
    elif not isinstance(item, Header):
        item.stream_id = renaming(item.stream_id)
        if isinstance(item, _Beginning) and item.snapshot is not None:
            item.snapshot.stream_id = item.stream_id


class Reader:
    """Yields the items of an export or archive file, using constant memory. Raises DamagedFile, OSError.

    The compression format is detected from the content. The file is known to be complete only once the iteration ends
    without an error. With `renaming`, the reader gives only the new stream ids, and may raise InvalidRequest.
    """

    def __init__(self, file: BinaryIO, max_bytes: int = FILE_BYTES, renaming: Renaming | None = None) -> None:
        self.renaming = renaming
        self.line = 1
        """The number of the line that was read last."""
        self.size = 0
        """The size in bytes of the lines read so far."""
        self.deleted = DeletedStreams()
        self.removed_meanwhile: RemovedNames | None = NO_NAMES
        self.cut_short: list[str] = []
        """These three have what the end line says, once the iteration has ended."""
        self._check = 0
        self._file = file
        self._max_bytes = max_bytes
        self._copy: SpooledTemporaryFile[bytes] | None = None
        """What was read from a pipe, for `again`."""
        if not file.seekable():
            self._copy = SpooledTemporaryFile(_COPY_MEMORY_BYTES, dir=str(scratch_directory()))  # noqa: SIM115 - it lives as long as the reader
            weakref.finalize(self, self._copy.close)
        self._lines = self._split(max_bytes)
        # A UTF-8 byte order mark is ignored.
        first = next(self._lines, b"").removeprefix(b"\xef\xbb\xbf")
        header = self._decoded(first) if first.startswith(_OWN_LINE) else None
        if not isinstance(header, Header):
            raise self._damaged(
                "is not the header of an export or archive. Other JSON and CSV files are for `shoal append --file`"
            )
        if header.format != FORMAT:
            raise self._damaged(
                f"declares format {header.format}, but this release reads {FORMAT}: update shoal"
            )
        self.header = header if renaming is None else _renamed_header(header, renaming)
        if not (header.may_have_gaps or renaming):
            self._copy = None

    def again(self) -> Reader:
        """Return a reader from the beginning. This one must have ended, and have `renaming` or `may_have_gaps`."""
        file = cast("BinaryIO", self._copy or self._file)
        file.seek(0)
        return Reader(file, self._max_bytes, self.renaming)

    def _read(self, size: int) -> bytes:
        piece = self._file.read(size)
        if self._copy is not None:
            try:
                self._copy.write(piece)
            except OSError as error:
                raise scratch_error(error.strerror) from error
        return piece

    def __iter__(self) -> Iterator[Event | Beginning]:
        renaming = self.renaming
        for line in self._lines:
            item = self._decoded(line)
            if renaming is not None:
                _rename(item, renaming)
            if isinstance(item, _EventLine):
                if item.recreated:
                    yield Beginning(item.stream_id, item.version, recreated=True)
                yield item.event()
            elif isinstance(item, _Beginning):
                snapshot = None if item.snapshot is None else item.snapshot.snapshot()
                yield Beginning(item.stream_id, item.version, snapshot)
            elif isinstance(item, Header):
                raise self._damaged("is a second header: pass each file separately")
            # This is the end line, which only blank lines may follow.
            elif not any(map(bytes.strip, self._lines)):
                self.deleted = DeletedStreams(item.deleted_streams, item.more_deleted_streams)
                self.removed_meanwhile = item.removed
                self.cut_short = item.cut_short
                return
            else:
                raise self._damaged("follows the end line: remove it, or pass each file separately")
        raise self._damaged("is missing: the file is cut off before its end line. Copy or export it again")

    def _decoded(self, line: bytes) -> _EventLine | Header | _Beginning | _End:
        if line.startswith(_ERROR_LINE):
            raise self._damaged(
                "says that the export met damage in its node's database: export again after `shoal salvage`"
            )
        line = line.removesuffix(b"\r")
        if line.startswith(_FAILURE_LINE):
            reason = line[len(_FAILURE_LINE) : -1].decode(errors="replace")[:_FAILURE_CHARACTERS]
            raise self._damaged(f"says that the export failed: {escape_controls(reason)}")
        self._check = crc32(line[:-_CHECK_BYTES], self._check)
        if not line.endswith(_CHECK % self._check):
            raise self._damaged(
                "does not match its checksum: it was changed or added, or lines before it were removed. Use an "
                "unchanged copy of the file"
            )
        is_own = line.startswith(_OWN_LINE) and not line.startswith(_PLACEHOLDER_LINE)
        try:
            item: _EventLine = (_decode_own if is_own else _decode_event)(line)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise self._damaged(f"is not valid ({error}): use an unchanged copy of the file") from error
        return item

    def _split(self, max_bytes: int) -> Iterator[bytes]:
        """Yield the lines after decompression, and keep `line` up to date."""
        start = self._read(4)
        pieces: Iterator[bytes] = chain([start], iter(partial(self._read, _PIECE_BYTES), b""))
        if start in COMPRESSION_MAGIC:
            pieces = archive.decompress_stream(pieces, COMPRESSION_MAGIC[start])
        # This is the beginning of a line that continues in the next piece.
        held = bytearray()
        try:
            for piece in pieces:
                *ended, rest = piece.split(b"\n")
                held += ended[0] if ended else rest
                if len(held) > LINE_BYTES:
                    raise self._damaged(
                        f"is longer than the limit of {LINE_BYTES:,} bytes, so shoal did not write it"
                    )
                if ended:
                    ended[0] = bytes(held)
                    held = bytearray(rest)
                for line in ended:
                    self.size += len(line) + 1
                    if self.size > max_bytes:
                        raise self._damaged(
                            f"expands the file beyond the limit of {max_bytes:,} bytes: if you trust the file, raise "
                            "--max-size"
                        )
                    yield line
                    self.line += 1
        except archive.DecompressionError as error:
            raise self._damaged(f"cannot be read, because {error}. Copy or export the file again") from error
        except archive.MissingLibrary as error:
            raise InvalidRequest(str(error)) from error
        # Editors and shells drop the last line end. The checksum shows whether the end line is whole.
        if held.startswith(_END_LINE) and held.removesuffix(b"\r").endswith(b'"}'):
            self.size += len(held)
            yield bytes(held)
        elif held.strip():
            raise self._damaged(
                "has no line end: the file is cut off or is not an export. Copy or export it again"
            )

    def _damaged(self, cause: str) -> DamagedFile:
        return DamagedFile(f"line {self.line} {cause}", line=self.line)
