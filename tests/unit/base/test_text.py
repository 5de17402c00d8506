"""Tests the escapes for terminals and spreadsheets. The page's tests check its formulas against the same table."""

import json
import unicodedata
from pathlib import Path

import pytest

from shoal.base.text import escape_controls, escape_formulas, escape_json_controls

CASES = json.loads((Path(__file__).parents[2] / "support/formulas.json").read_bytes())


@pytest.mark.parametrize(("text", "escaped"), CASES)
def test_text_is_escaped_as_the_table_says(text: str, escaped: str) -> None:
    assert escape_formulas(text) == escaped


def is_harmful(char: str) -> bool:
    turns_text = unicodedata.bidirectional(char) in {
        "LRE",
        "RLE",
        "PDF",
        "LRO",
        "RLO",
        "LRI",
        "RLI",
        "FSI",
        "PDI",
    }
    return turns_text or unicodedata.category(char) in {"Cc", "Zl", "Zp"}


def test_exactly_the_harmful_characters_are_escaped() -> None:
    for char in map(chr, range(0x2100)):
        assert (escape_controls(f"a{char}") != f"a{char}") is is_harmful(char)
        document = json.dumps(["é€", char], ensure_ascii=False, indent=1).encode()
        escaped = escape_json_controls(document).decode()
        assert json.loads(escaped) == ["é€", char]
        assert (char in escaped) is not is_harmful(char)
