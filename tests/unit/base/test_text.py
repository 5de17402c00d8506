"""Tests the node's rule for formulas. The page's tests check its rule against the same table."""

import json
from pathlib import Path

import pytest

from shoal.base.text import escape_formulas

CASES = json.loads((Path(__file__).parents[2] / "support/formulas.json").read_bytes())


@pytest.mark.parametrize(("text", "escaped"), CASES)
def test_text_is_escaped_as_the_table_says(text: str, escaped: str) -> None:
    assert escape_formulas(text) == escaped
