"""Filters strings by wildcard, prefix, suffix or regular expression.

Matching is case-sensitive, and results keep their input order. A wildcard matches in bounded time (see
`shoal.base.wildcard`). A regular expression can take very long, so never accept a regular expression from an untrusted
source.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from shoal.accel import native
from shoal.base.wildcard import compile_wildcard, wildcard_to_regex

__all__ = [
    "compile_wildcard",
    "count_matches",
    "filter_by_prefix",
    "filter_by_regex",
    "filter_by_suffix",
    "filter_by_wildcard",
    "has_prefix",
    "has_suffix",
    "implementation",
    "is_native",
    "is_valid_regex",
    "match_indices",
    "regex_match",
    "wildcard_match",
    "wildcard_to_regex",
]


def is_native() -> bool:
    """Return whether the C extension is available for wildcard matching. Regular expressions always use `re`."""
    return native.load(native.EXTENSION) is not None


def implementation() -> native.Implementation:
    """Return the name of the implementation in use: the C extension or pure Python."""
    return native.name(is_native())


def wildcard_match(text: str, pattern: str) -> bool:
    """Whether the whole text matches the wildcard. For many texts, use `compile_wildcard`."""
    return compile_wildcard(pattern)(text)


def regex_match(text: str, pattern: str) -> bool:
    """Whether the regular expression is found in the text. An invalid expression matches nothing."""
    compiled = _compiled(pattern)
    return compiled is not None and compiled.search(text) is not None


def is_valid_regex(pattern: str) -> bool:
    """Whether `re` can compile the regular expression."""
    return _compiled(pattern) is not None


def has_prefix(text: str, prefix: str) -> bool:
    """Whether the text starts with the prefix."""
    return text.startswith(prefix)


def has_suffix(text: str, suffix: str) -> bool:
    """Whether the text ends with the suffix."""
    return text.endswith(suffix)


def filter_by_wildcard(texts: Iterable[str], pattern: str) -> list[str]:
    """The texts that match the wildcard."""
    if extension := native.load(native.EXTENSION):
        found: list[str] = extension.filter_by_wildcard(texts, pattern)
        return found
    return list(filter(compile_wildcard(pattern), texts))


def filter_by_regex(texts: Iterable[str], pattern: str) -> list[str]:
    """The texts in which the regular expression is found. An invalid expression matches nothing."""
    compiled = _compiled(pattern)
    return [] if compiled is None else list(filter(compiled.search, texts))


def filter_by_prefix(texts: Iterable[str], prefix: str) -> list[str]:
    """The texts that start with the prefix."""
    return [text for text in texts if text.startswith(prefix)]


def filter_by_suffix(texts: Iterable[str], suffix: str) -> list[str]:
    """The texts that end with the suffix."""
    return [text for text in texts if text.endswith(suffix)]


def match_indices(texts: Iterable[str], pattern: str) -> list[int]:
    """The zero-based indices of the texts that match the wildcard."""
    if extension := native.load(native.EXTENSION):
        found: list[int] = extension.match_indices(texts, pattern)
        return found
    matches = compile_wildcard(pattern)
    return [index for index, text in enumerate(texts) if matches(text)]


def count_matches(texts: Iterable[str], pattern: str) -> int:
    """How many texts match the wildcard."""
    return len(filter_by_wildcard(texts, pattern))


def _compiled(pattern: str) -> re.Pattern[str] | None:
    try:
        return re.compile(pattern)
    except (re.error, OverflowError, RecursionError):
        return None
