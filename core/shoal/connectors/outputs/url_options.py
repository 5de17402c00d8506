"""Reads the options in the query of a target's URL."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import parse_qsl, urlsplit


def url_options(url: str, known: Sequence[str]) -> dict[str, str]:
    """Return the options. Raises ValueError if one is unknown, empty or repeated."""
    pairs = parse_qsl(urlsplit(url).query, keep_blank_values=True)
    options = {name: value for name, value in pairs if name in known and value and value.isprintable()}
    if len(options) != len(pairs):
        raise ValueError(f"the URL accepts only the options {', '.join(known)}, each once and with a value")
    return options
