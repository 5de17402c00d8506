"""Tests for reading text files in common encodings.

If a file is refused, the error must give the line, the cause and the remedy.
"""

from __future__ import annotations

import codecs

import pytest

from shoal.system.text_files import foreign_character, read_text, without_mark

TEXT = 'place = "Küche"\nfloor = 2\n'


@pytest.mark.parametrize(
    "raw",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.encode(),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r").encode(),
        TEXT.replace("\n", "\r\n", 1).encode(),
    ],
    ids=["as it is", "byte-order mark", "Windows line ends", "old Mac line ends", "mixed line ends"],
)
def test_byte_order_marks_and_line_endings_are_normalised(raw: bytes) -> None:
    assert read_text(raw) == TEXT


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (TEXT.encode("utf-16"), "line 1 is UTF-16: save the file as UTF-8"),
        (codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"), "line 1 is UTF-16: save the file as UTF-8"),
        (TEXT.encode("utf-16-le"), "line 1 is UTF-16 or is not text: save the file as UTF-8"),
        (TEXT.encode("utf-32"), "line 1 is UTF-32: save the file as UTF-8"),
        (
            b"a\r\nb\r" + TEXT.encode("cp1252"),
            "line 3 is not UTF-8; it has the byte 0xFC ('ü' in Windows-1252): save",
        ),
        (b"\x1f\x8b\x08\0", "line 1 is compressed: unpack the file with gunzip"),
        (b"PK\x03\x04\x14\0", "line 1 is a spreadsheet or a zip archive: save the table as CSV"),
    ],
)
def test_other_encodings_are_refused_with_the_line_the_cause_and_the_remedy(raw: bytes, message: str) -> None:
    with pytest.raises(ValueError) as caught:
        read_text(raw)
    assert str(caught.value).startswith(message)


def test_binary_content_loses_only_its_byte_order_mark() -> None:
    assert without_mark(codecs.BOM_UTF8 + b"\xfc\0\r\n") == b"\xfc\0\r\n"
    with pytest.raises(ValueError, match="UTF-16"):
        without_mark("secret".encode("utf-16"))


def test_a_character_that_looks_like_another_one_is_named() -> None:
    assert foreign_character("=") == foreign_character("") == ""
    assert "U+00A0, no-break space" in foreign_character("\u00a0")
    assert "U+201C, left double quotation mark" in foreign_character("“")
