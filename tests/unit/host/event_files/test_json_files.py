"""Tests for reading events from JSON files: valid events stay unchanged, and errors name the line and the fix."""

from __future__ import annotations

import codecs
import io
from pathlib import Path

import pytest

from shoal.errors import InvalidRequest
from shoal.types import NewEvent
from shoal_host.event_files.json_events import event_of, read_json_events
from shoal_host.event_files.lines import LINE_BYTES, Lines
from tests.support.fixtures.cli import Recorder, run

LINES = '{"place": "Küche", "celsius": 21.50}\n{"place": "a, [b]} \\" c", "celsius": -3}\n'
VALUES = [{"place": "Küche", "celsius": 21.5}, {"place": 'a, [b]} " c', "celsius": -3}]
ARRAY = "[\n" + LINES.replace("}\n", "},\n", 1) + "]\n"


def appended(tmp_path: Path, raw: bytes, *options: str, name: str = "events.json") -> list[object]:
    """Run `shoal append` on a file that contains `raw`, and return the data of the appended events."""
    (tmp_path / name).write_bytes(raw)
    store = Recorder()
    result = run("append", "s", "t", "--file", str(tmp_path / name), *options, store=store)
    assert result.exit_code == 0, result.stderr
    return [event.data for _, _, events in store.appends for event in events]


@pytest.mark.parametrize(
    "text",
    [
        LINES,
        "\ufeff" + LINES,
        LINES.replace("\n", "\r\n"),
        LINES.replace("\n", "\r"),
        LINES.replace("\n", "\r\n", 1),
        LINES.rstrip(),
        "\n  \n" + LINES.replace("\n", "\n\n"),
        ARRAY,
        "\ufeff" + ARRAY.replace("\n", "\r\n"),
        ARRAY.replace("\n", " "),
    ],
    ids=[
        *(
            "lines",
            "byte-order mark",
            "Windows line ends",
            "old Mac line ends",
            "mixed line ends",
            "no last line end",
        ),
        *("blank lines", "array", "array from Windows", "array on one line"),
    ],
)
def test_events_are_the_same_however_they_are_saved(tmp_path: Path, text: str) -> None:
    assert appended(tmp_path, text.encode()) == VALUES


def test_standard_input_may_be_an_array_of_several_lines() -> None:
    store = Recorder()
    assert run("append", "s", "t", "-", store=store, stdin=codecs.BOM_UTF8 + ARRAY.encode()).exit_code == 0
    assert [event.data for event in store.appends[0][2]] == VALUES


def test_a_line_of_standard_input_is_one_event_even_if_it_is_an_array() -> None:
    store = Recorder()
    result = run("append", "s", "t", "-", store=store, stdin='[{"a": 1}, {"a": 2}]\n[3]\n')
    assert [event.data for event in store.appends[0][2]] == [[{"a": 1}, {"a": 2}], [3]]
    assert "--format json makes an event of each of its elements" in result.stderr
    for quiet in (("--format", "jsonl"), ("--json",)):
        assert run("append", "s", "t", "-", *quiet, stdin='[{"a": 1}]\n').stderr == ""


def test_whole_events_may_be_in_an_array_too() -> None:
    store = Recorder()
    run(
        "append",
        "s",
        "-",
        store=store,
        stdin='[{"event_type": "a", "data": 1}, {"event_type": "b", "data": 2}]',
    )
    assert store.appends == [("s", -2, [NewEvent("a", 1), NewEvent("b", 2)])]


def test_numbers_keep_all_their_digits() -> None:
    number = "0.1234567890123456789"
    store = Recorder()
    run("append", "s", "t", f'{{"n": {number}}}', "--metadata", f'{{"m": {2**70}}}', store=store)
    run("append", "s", "t", "-", store=store, stdin=f"[{number}, {2**70}]\n")
    run(
        "append",
        "s",
        "-",
        store=store,
        stdin=f'{{"event_type": "t", "data": {number}, "metadata": {{"m": 1.50}}}}',
    )
    assert [event.data for event in store.written] == [
        f'{{"n": {number}}}'.encode(),
        f"[{number}, {2**70}]".encode(),
        number.encode(),
    ]
    assert [bytes(event.metadata) for event in store.written if event.metadata] == [
        f'{{"m": {2**70}}}'.encode(),
        b'{"m": 1.50}',
    ]


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (LINES.encode("utf-16"), "line 1 is UTF-16: save the file as UTF-8"),
        (
            LINES.encode("cp1252"),
            "line 1 is not acceptable as JSON: not UTF-8; it has the byte 0xFC ('ü' in Windows-1252)",
        ),
        (
            b"1\r2\r{'a': 1}\r",
            "line 3 is not acceptable as JSON",
        ),
        (b'{"a": 1}\n{"a": None}\n', "write null, true and false"),
        (b'{"a": 1},\n', "remove the comma after the last item"),
        (b"```json\n1\n```\n", "remove the lines with ```"),
        (b"// readings\n1\n", "remove the comment"),
        (b'{"a": None}', "write null, true and false"),
        ("{“a”: 1}".encode(), "found U+201C, left double quotation mark: type it again"),
        (
            b'{\n"a": 1\n}\n',
            "line 1 is not acceptable as JSON: Input data was truncated; it does not end: write each",
        ),
        (b'{"a": 1} {"a": 2}', "write each value on a line of its own"),
        (b"place;celsius\nKitchen;21,5\n", "a table needs --format csv"),
        (b'[\n{"a": 1},\n{"a": x}\n]', "line 3 is not acceptable as JSON"),
        (b'[{"a": 1},\n{"a": 2', "the array that begins in line 1 does not end: the file may be cut short"),
        (
            b"[1]\n[2]\n",
            "line 2 continues after the end of the array; --format jsonl reads each line as one value",
        ),
        (b"\x1f\x8b\x08\0\0", "line 1 is compressed: unpack the file with gunzip"),
    ],
)
def test_anything_else_is_refused_with_line_cause_and_remedy(
    tmp_path: Path, raw: bytes, message: str
) -> None:
    (tmp_path / "events.json").write_bytes(raw)
    store = Recorder()
    result = run("append", "s", "t", "--file", str(tmp_path / "events.json"), "--yes", store=store)
    assert (result.exit_code, store.appends) == (2, [])
    assert message in result.stderr
    assert result.stderr.count("\n") == 1


@pytest.mark.parametrize("size", [1, 2, 3, 7, 50])
@pytest.mark.parametrize("text", [LINES, ARRAY, ARRAY.replace("\n", "\r\n")])
def test_it_does_not_matter_how_a_file_is_cut_into_reads(text: str, size: int) -> None:
    class Slow(io.BytesIO):
        def read1(self, most: int = -1) -> bytes:
            return self.read(size)

    def read(source: io.BytesIO) -> list[object]:
        return list(read_json_events(Lines(source, pytest.fail), event_of(NewEvent("t", None)), arrays=True))

    raw = codecs.BOM_UTF8 + text.encode()
    assert read(Slow(raw)) == read(io.BytesIO(raw))
    assert len(read(Slow(raw))) == 2


class Endless:
    """A file with one endless JSON string. It counts the bytes that were read."""

    given = 0

    def read(self, most: int) -> bytes:
        self.given += most
        return b'["'.ljust(most, b"a") if self.given == most else b"a" * most


@pytest.mark.slow
@pytest.mark.parametrize("arrays", [True, False])
def test_a_file_without_line_ends_does_not_fill_the_memory(arrays: bool) -> None:
    source = Endless()
    with pytest.raises(InvalidRequest, match="line 1"):
        list(read_json_events(Lines(source, pytest.fail), event_of(NewEvent("t", None)), arrays=arrays))
    assert source.given < 3 * LINE_BYTES
