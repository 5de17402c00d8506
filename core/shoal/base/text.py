"""Escapes user-supplied text, so that the text is safe to log, to print, or to open in a spreadsheet."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Final, TypeVar

V = TypeVar("V")

_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches control characters, Unicode line breaks, text direction overrides and surrogates."""
_UNSAFE_IN_JSON: Final = {
    0x7F: re.compile(rb"\x7f"),
    0xC2: re.compile(rb"\xc2[\x80-\x9f]"),
    0xE2: re.compile(rb"\xe2(?:\x80[\xa8-\xae]|\x81[\xa6-\xa9])"),
}
"""The UTF-8 encodings of the `_UNSAFE` characters that JSON allows unescaped in a string, by their first byte."""
_BEFORE_FORMULA: Final = re.compile(
    r"""(?:^|(?<=[;\t\r\n]))(?=[ "']*[=+\-@\uff1d\uff0b\uff0d\uff20])|^(?=[\t\r])"""
)
"""Matches the positions where an apostrophe must be inserted to keep a spreadsheet from seeing a formula.

These include positions inside a cell, because a spreadsheet may split even a quoted cell at a semicolon, tab or line
break.
"""
_NUMBER: Final = re.compile(r"[+-]?\d+([.,]\d+)*")


def plain_text(value: V) -> V | str:
    """Convert a subclass of str, such as a StrEnum, to a plain str. Return any other value unchanged."""
    return str.__str__(value) if isinstance(value, str) else value


def escape_controls(text: str) -> str:
    r"""Replace each control character with its Python escape sequence, such as `\n` or `\x1b`."""
    return text if text.isprintable() else _UNSAFE.sub(lambda found: repr(found[0])[1:-1], text)


def without_controls(text: str) -> str:
    """Replace each control character with a space."""
    return _UNSAFE.sub(" ", text)


def escape_lines(text: str) -> str:
    """Like `escape_controls`, but line breaks stay and tabs become spaces."""
    return "\n".join(escape_controls(line.expandtabs()) for line in text.split("\n"))


def escape_formulas(text: str) -> str:
    """Escape `text` so that no spreadsheet treats it as a formula."""
    # The expression is slow, and finds nothing after a letter or digit unless a separator follows.
    if text[:1].isalnum() and text.isprintable() and ";" not in text:
        return text
    return text if _NUMBER.fullmatch(text) else _BEFORE_FORMULA.sub("'", text)


def escape_json_controls(document: bytes) -> bytes:
    """Return equivalent JSON on one line, with the characters that a terminal would interpret escaped."""
    # Stored JSON may contain line breaks. They can only occur between tokens, so deleting them is safe.
    document = document.replace(b"\r", b"").replace(b"\n", b"")
    # A search for one byte is a hundred times as fast as an expression that has alternatives at its start.
    for first_byte, unsafe in _UNSAFE_IN_JSON.items():
        if first_byte in document:
            document = unsafe.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), document)
    return document


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as "1 event" or "2,000 events"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def first_few(names: Sequence[str], most: int, total: int | None = None) -> str:
    """Join the first `most` of `names`, and count the rest, as in "a, b and 3 more". `total` includes unknown names."""
    more = (len(names) if total is None else total) - len(names[:most])
    return ", ".join(names[:most]) + (f" and {more:,} more" if more > 0 else "")


def shared_length(sequences: Iterable[Sequence[object]]) -> int:
    """Return the length of the beginning that all these texts or lists have in common."""
    columns = zip(*sequences, strict=False)
    return sum(1 for _ in takewhile(lambda column: len({*column}) == 1, columns))
