"""Reads text files saved by any editor or operating system.

A byte-order mark is dropped and line endings are normalised. A file that is not UTF-8 is refused, and the error gives
the line number and a remedy. Other encodings could only be guessed, and a wrong guess would corrupt names.
"""

from __future__ import annotations

import unicodedata
from typing import Final

_UTF8_MARK: Final = b"\xef\xbb\xbf"
_OTHER_MARKS: Final = {b"\xff\xfe\0\0": "UTF-32", b"\xff\xfe": "UTF-16", b"\xfe\xff": "UTF-16"}
_NO_TEXT: Final = {
    b"\x1f\x8b": "is compressed: unpack the file with gunzip",
    b"PK\x03\x04": "is a spreadsheet or a zip archive: save the table as CSV in UTF-8, or unpack the file",
}


def read_text(raw: bytes) -> str:
    """Decode a whole file, and convert its line endings to Unix ones.

    Raises ValueError, whose message names the invalid line and says how to fix it.
    """
    content = beginning_of_text(raw).replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        before = content.count(b"\n", 0, error.start)
        raise ValueError(f"line {before + 1} is not UTF-8; {not_utf8(error)}") from error


def beginning_of_text(beginning: bytes) -> bytes:
    """Strip the byte-order mark from a file's first bytes. Raises ValueError if they are clearly not UTF-8."""
    for signature, advice in _NO_TEXT.items():
        if beginning.startswith(signature):
            raise ValueError(f"line 1 {advice}")
    if b"\0" in beginning[:2]:
        raise ValueError("line 1 is UTF-16 or is not text: save the file as UTF-8")
    return without_mark(beginning)


def without_mark(beginning: bytes) -> bytes:
    """Strip a UTF-8 byte-order mark from a file's first bytes. Raises ValueError for a UTF-16 or UTF-32 mark."""
    for mark, encoding in _OTHER_MARKS.items():
        if beginning.startswith(mark):
            raise ValueError(f"line 1 is {encoding}: save the file as UTF-8")
    return beginning.removeprefix(_UTF8_MARK)


def not_utf8(error: UnicodeDecodeError) -> str:
    """Return an error message that names the invalid byte, its likely meaning, and the remedy."""
    byte = error.object[error.start : error.start + 1]
    letter = byte.decode("cp1252", "replace")
    perhaps = f" ({letter!r} in Windows-1252)" if letter.isprintable() and letter != "\ufffd" else ""
    return f"it has the byte 0x{byte.hex().upper()}{perhaps}: save the file as UTF-8"


def foreign_character(character: str) -> str:
    """Return a hint that names a non-ASCII character, which may be invisible or a lookalike. Return "" for ASCII."""
    if character.isascii():
        return ""
    name = unicodedata.name(character, "a character without a name").lower().replace("_", " ")
    return f"found U+{ord(character):04X}, {name}: type it again"
