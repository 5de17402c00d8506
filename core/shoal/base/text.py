"""Escapes control characters in user-supplied text, so that the text is safe to log or print."""

from __future__ import annotations

import re
from typing import Final

_UNSAFE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches control characters, Unicode line breaks, text direction overrides and surrogates."""
_UNSAFE_IN_JSON: Final = re.compile(rb"\x7f|\xc2[\x80-\x9f]|\xe2\x80[\xa8-\xae]|\xe2\x81[\xa6-\xa9]")
"""Matches the UTF-8 encoding of each `_UNSAFE` character that JSON allows unescaped in a string."""


def escape_controls(text: str) -> str:
    r"""Replace each control character with its Python escape sequence, such as `\n` or `\x1b`."""
    return _UNSAFE.sub(lambda found: repr(found[0])[1:-1], text)


def escape_lines(text: str) -> str:
    """Like `escape_controls`, but line breaks stay and tabs become spaces."""
    return "\n".join(escape_controls(line.expandtabs()) for line in text.split("\n"))


def escape_json_controls(document: bytes) -> bytes:
    """Return equivalent JSON on one line, with the characters that a terminal would interpret escaped."""
    # Stored JSON may contain line breaks. They can only occur between tokens, so deleting them is safe.
    document = document.translate(None, b"\r\n")
    return _UNSAFE_IN_JSON.sub(lambda found: b"\\u%04x" % ord(found[0].decode()), document)
