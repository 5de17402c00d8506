"""A replacement for possessive groups in regular expressions, which match wrongly before Python 3.11.5.

Debian 12 has such a Python. A possessive quantifier after a single character or a set is safe there.
"""

from __future__ import annotations

from typing import Final


def repeated(pattern: str) -> str:
    """Return a pattern that matches `pattern` as often as possible, or not at all, and never backtracks.

    The engine keeps about 100 bytes for each repetition until it leaves the atomic group around it. The inner group
    therefore ends regularly, or a long text would take fifty times its size.
    """
    return f"(?>(?>(?:{pattern}){{1,1000}})*)"


STRING_CONTENT: Final = r'[^"\\]*+' + repeated(r'\\[\s\S][^"\\]*+')
"""Matches up to the next double quote that no backslash escapes."""
