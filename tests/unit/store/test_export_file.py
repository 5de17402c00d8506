"""Tests that export files survive a round trip, and that invalid files are refused with a cause and a line."""

from __future__ import annotations

from io import BytesIO
from random import Random

import pytest

from shoal.accel import archive
from shoal.store.transfer import export_file
from shoal.store.transfer.export_file import Beginning, Compression, DamagedFile, Header, Reader, Writer
from shoal.types import BINARY, CBOR, Event, Snapshot

ITEMS: list[Event | Beginning] = [
    Beginning("küche\u2028", 7, Snapshot("küche\u2028", 6, 5, b'{"n":{"$sum":1}}')),
    Event("küche\u2028", 7, 1, "a", "t", 9, b"[1e400,0.10000000000000000001,%d]" % 2**70, clock_raw=-5),
    Event("s", 0, 2, "b", "t", 9, b"\xff\n", BINARY, b"\xa1\x61k\x41\x00", CBOR, b'["x"]', clock_raw=9),
]


def written(compression: Compression | None = None, header: Header | None = None) -> bytes:
    writer = Writer(header or Header(), compression)
    return writer.encode(ITEMS[:2]) + writer.encode(ITEMS[2:]) + writer.end()


def read(content: bytes) -> list[Event | Beginning]:
    return list(Reader(BytesIO(content)))


@pytest.mark.parametrize("compression", [None, "lz4", "zstd"])
def test_a_file_is_read_back_and_refused_if_it_is_cut_anywhere(compression: Compression | None) -> None:
    content = written(compression)
    assert read(content) == ITEMS
    for size in range(len(content) - (compression is None)):  # The last line end may be missing.
        with pytest.raises(DamagedFile):
            read(content[:size])


def test_a_changed_byte_is_found_in_its_line() -> None:
    content, random = written(), Random(1)
    for at in range(len(content)):
        changed = bytearray(content)
        changed[at] ^= random.randrange(1, 256)
        with pytest.raises(DamagedFile, match=f"^line {content.count(10, 0, at) + 1} "):
            read(bytes(changed))


@pytest.mark.parametrize(
    ("order", "message"),
    [
        ("0134", "line 3 does not match its checksum"),
        ("01324", "line 3 does not match its checksum"),
        ("012234", "line 4 does not match its checksum"),
        ("0123", "line 5 is missing: the file is cut off"),
        ("0123401234", "line 6 follows the end line"),
        ("234", "line 1 is not the header"),
    ],
)
def test_missing_moved_and_added_lines_are_found(order: str, message: str) -> None:
    lines = written().splitlines(keepends=True)
    with pytest.raises(DamagedFile, match=message):
        read(b"".join(lines[int(index)] for index in order))


def test_windows_line_ends_and_a_byte_order_mark_change_nothing() -> None:
    assert read(b"\xef\xbb\xbf" + written().replace(b"\n", b"\r\n")) == ITEMS


@pytest.mark.parametrize("end", [b"", b"\r", b"\n\n", b"\r\n\r\n \t\n", b"\n  "])
def test_white_space_at_the_end_changes_nothing_and_hides_nothing(end: bytes) -> None:
    whole = written().rstrip()
    assert read(whole + end) == ITEMS
    for damaged in (whole[:-1], whole.rpartition(b"\n")[0], whole + b"\n\nmore"):
        with pytest.raises(DamagedFile):
            read(damaged + end)


def test_a_later_format_is_refused() -> None:
    with pytest.raises(DamagedFile, match=r"format 2.*update shoal"):
        read(written(header=Header(format=2)))


def test_expansion_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DamagedFile, match="line 2 expands the file beyond the limit of 100 bytes"):
        list(Reader(BytesIO(written("lz4")), 100))
    monkeypatch.setattr(export_file, "LINE_BYTES", 1_000_000)
    bomb = Writer(Header(), "lz4").encode(()) + archive.compress(bytes(1_000_000), "lz4") * 100
    file = BytesIO(bomb)
    with pytest.raises(DamagedFile, match="line 2 is longer than the limit of 1,000,000 bytes"):
        list(Reader(file))
    assert file.tell() < len(bomb)


def test_json_with_line_breaks_stays_on_one_line() -> None:
    writer, text = Writer(Header(), None), "x" * 600_000
    event = Event("s", 0, 1, "a", "t", 9, b'{\r\n  "text": "%b"\n}' % text.encode())
    (found,) = read(writer.encode([event]) + writer.end())
    assert isinstance(found, Event)
    assert found.data == {"text": text}
