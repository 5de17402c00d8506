"""Makes users' text safe to show in a log or on a terminal, without dropping any of it."""

from __future__ import annotations

import re
from typing import Final

_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, the Unicode line breaks, the overrides of text direction, and what UTF-8 cannot encode."""
_UNSAFE_IN_JSON: Final = re.compile(rb"\x7f|\xc2[\x80-\x9f]|\xe2\x80[\xa8-\xae]|\xe2\x81[\xa6-\xa9]")
"""The UTF-8 encodings of those unsafe characters that JSON allows in a string."""


def escape_controls(text: str) -> str:
    r"""The text with control characters written as Python escapes them, such as `\n` or `\x1b`."""
    return _UNSAFE.sub(lambda found: repr(found[0])[1:-1], text)


def escape_lines(text: str) -> str:
    """Like `escape_controls`, but line breaks stay and tabs become spaces."""
    return "\n".join(escape_controls(line.expandtabs()) for line in text.split("\n"))


def escape_json_controls(document: bytes) -> bytes:
    """The same JSON value on one line, without characters that a terminal would interpret."""
    # Stored JSON is included as it was written. A line end in it can only be white space between two tokens.
    document = document.translate(None, b"\r\n")
    return _UNSAFE_IN_JSON.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), document)
