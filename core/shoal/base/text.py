"""Makes users' text safe to show in a log or on a terminal, without dropping any of it."""

from __future__ import annotations

import re
from typing import Final

_UNSAFE_IN_JSON: Final = re.compile(rb"\x7f|\xc2[\x80-\x9f]|\xe2\x80[\xa8-\xae]|\xe2\x81[\xa6-\xa9]")
"""In UTF-8: the control characters that JSON allows, the Unicode line breaks, and the overrides of text direction."""


def escape_controls(text: str) -> str:
    r"""The text with every character that is not printable written as Python escapes it, such as `\n` or `\x1b`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def escape_lines(text: str) -> str:
    """As `escape_controls`, but line breaks stay and tabs become spaces."""
    return "\n".join(escape_controls(line.expandtabs()) for line in text.split("\n"))


def escape_json_controls(document: bytes) -> bytes:
    """The same JSON value on one line, without characters that a terminal would obey."""
    # Stored JSON is included as it was written. A line end in it can only be white space between two tokens.
    document = document.translate(None, b"\r\n")
    return _UNSAFE_IN_JSON.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), document)
