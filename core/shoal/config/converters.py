"""Parses the configuration file and checks its values. Each error says what to write instead."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from shoal.base.address import split_address
from shoal.base.amounts import UNITS_US, parse_duration, parse_size
from shoal.errors import ConfigError
from shoal.system.text_files import foreign_character
from shoal.types import ARCHIVE_NAME, ARCHIVES_MAX

Converter = Callable[[Any], Any]
_TOML_HINTS: Final = {
    "Invalid value": "a text needs quotes around it",
    "Invalid statement": "write KEY = VALUE or [TABLE]",
}


def parse_toml(toml_text: str | None) -> dict[str, Any]:
    """Parse the configuration file's text (None: no file). Raises ConfigError with the location of a syntax error."""
    if toml_text is None:
        return {}
    import tomllib

    try:
        return tomllib.loads(toml_text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            "--config", f"the file is not valid TOML: {_describe_syntax_error(toml_text, str(error))}"
        ) from error


def _describe_syntax_error(toml_text: str, reason: str) -> str:
    """Describe a TOML syntax error by line, column and reason, with a hint for common mistakes."""
    cause, _, place = reason.partition(" (at ")
    at = re.match(r"line (\d+), column (\d+)", place)
    if at is None:
        return one_line(reason)
    character = toml_text.split("\n")[int(at[1]) - 1][int(at[2]) - 1 :][:1]
    hint = foreign_character(character) or _TOML_HINTS.get(cause, "")
    return "; ".join(filter(None, (f"{at[0]}: {one_line(cause)}", hint)))


def one_line(text: str) -> str:
    """Make a user's text safe to print: one line, escaped and at most 80 characters long."""
    text = text if text.isprintable() else repr(text)
    return text if len(text) <= 80 else text[:77] + "..."


def unquoted_number(value: Any) -> Any:
    """Return the number that a string spells out as TOML does. Any other value is returned unchanged."""
    text = value.strip() if isinstance(value, str) else ""
    found = re.fullmatch(r"[+-]?[0-9](?:_?[0-9]){0,19}(\.[0-9]{1,20})?([eE][+-]?[0-9]{1,2})?", text)
    if found is None:
        return value
    return float(text) if any(found.groups()) else int(text)


def setting_number(name: str, value: Any) -> Any:
    """Like `unquoted_number`, but a setting whose `name` ends in its unit also takes a duration or a size.

    Raises ValueError for any other text in such a setting.
    """
    value = unquoted_number(value)
    unit = name.rpartition("_")[2]
    if not isinstance(value, str) or unit not in {"ms", "s", "bytes"}:
        return value
    if unit == "bytes":
        return parse_size(value)
    length_us = parse_duration(value)
    return length_us / UNITS_US[unit] if length_us % UNITS_US[unit] else length_us // UNITS_US[unit]


def whole(name: str, low: int, high: int) -> Converter:
    """Return a converter for the setting `name`, an integer from `low` to `high` that `setting_number` can read."""
    advice = f"write a whole number from {low} to {high}"

    def convert(value: Any) -> int:
        try:
            value = setting_number(name, value)
        except ValueError as error:
            raise ValueError(f"{advice}. With a unit: {error}") from error
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise ValueError(advice)
        return value

    return convert


def to_boolean(value: Any) -> bool:
    """Convert `true` or `false`, given as a TOML boolean or as a string."""
    text = str(value).strip().lower()
    if text not in {"true", "false"}:
        raise ValueError("write true or false")
    return text == "true"


def to_text(value: Any) -> str:
    """Validate a non-empty, single-line string, and strip the surrounding spaces."""
    if isinstance(value, str) and any("\ud800" <= char <= "\udfff" for char in value):
        raise ValueError("write it in UTF-8")
    if not isinstance(value, str) or not value.strip() or not value.isprintable() or len(value) > 4096:
        raise ValueError("write a string that is not empty and has no control characters")
    return value.strip()


def matching(pattern: str, advice: str) -> Converter:
    """Return a converter that accepts strings which fully match `pattern`. `advice` goes into the error message."""

    def convert(value: Any) -> str:
        text = to_text(value)
        if re.fullmatch(pattern, text) is None:
            raise ValueError(f"write {advice}")
        return text

    return convert


def to_path(value: Any) -> Path:
    """Convert a value to a file system path."""
    text = to_text(str(value) if isinstance(value, Path) else value)
    if text.startswith("~"):
        raise ValueError("write the path without '~', which only a shell expands")
    return Path(text)


def to_interval_s(value: Any) -> float:
    """Parse an interval such as 30s, 1m or 6h into seconds. A bare number is seconds."""
    interval_us = parse_duration(str(value), bare="s")
    if not 100 * UNITS_US["ms"] <= interval_us <= 7 * UNITS_US["d"]:
        raise ValueError("write an interval from 100ms to 7d, such as 30s, 1m or 6h")
    return interval_us / UNITS_US["s"]


def to_archives(value: Any) -> dict[str, Path]:
    """Parse the archive directories into a dict by name.

    Accepts a mapping, a list of NAME=DIR strings, or one string with such pairs separated by commas.
    """
    if isinstance(value, Mapping):
        pairs = [*value.items()]
    else:
        texts = value if isinstance(value, list | tuple) else to_text(value).split(",")
        pairs = [to_text(text).partition("=")[::2] for text in texts]
    if not all(re.fullmatch(ARCHIVE_NAME, name) and path for name, path in pairs):
        raise ValueError(
            "write NAME=DIR, such as usb=/mnt/usb, with letters, digits, '_' and '-' in the name"
        )
    if not len(pairs) == len(dict(pairs)) <= ARCHIVES_MAX:
        raise ValueError(f"write at most {ARCHIVES_MAX} archives, each with its own name")
    return {name: to_path(path) for name, path in pairs}


def to_address(value: Any) -> str:
    """Validate an address of the form HOST:PORT."""
    text = to_text(value)
    split_address(text)
    return text


def to_reachable(value: Any) -> str:
    """Validate a HOST:PORT address that other machines can connect to: no wildcard host and no port 0."""
    text = to_address(value)
    host, port = split_address(text)
    if port == 0 or host in {"0.0.0.0", "::"}:  # noqa: S104 - these addresses are refused, not bound
        raise ValueError("write the HOST:PORT that others connect to")
    return text


def to_origin(value: Any) -> str:
    """Validate a web origin, and normalise it to the form that browsers send."""
    text = to_text(value).lower()
    if re.fullmatch(r"https?://([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?", text) is None:
        raise ValueError("write a page's origin without a path, such as https://dashboard.example")
    scheme = text.partition(":")[0]
    return text.removesuffix({"http": ":80", "https": ":443"}[scheme])


def to_nats_servers(value: Any) -> tuple[str, ...]:
    """Validate URLs of NATS servers, given in a list or separated by commas. The error never repeats a URL."""
    texts = value if isinstance(value, list | tuple) else [value]
    urls = [url.strip() for text in texts for url in to_text(text).split(",")]
    return tuple(dict.fromkeys(map(_to_nats_url, urls)))


def _to_nats_url(url: str) -> str:
    parts = re.fullmatch(
        r"(?:(nats|tls)://)?([^\s/?#@\[\]]+@)?([\w.-]+|\[[0-9a-f:.]+\])(?::([0-9]{1,5}))?/?",
        url,
        re.ASCII | re.IGNORECASE,
    )
    if parts is not None:
        url = f"{(parts[1] or 'nats').lower()}://{parts[2] or ''}{parts[3]}:{parts[4] or 4222}"
        with suppress(ValueError):  # Suppress the error of `urlsplit`, whose message could reveal a password.
            if urlsplit(url).port:
                return url
    raise ValueError(
        "write URLs such as tls://HOST:4222 or nats://USER:PASSWORD@HOST:4222, separated by commas; "
        "percent-encode special characters in a password"
    )


def choice(*choices: str) -> Converter:
    """Return a converter that accepts the strings in `choices`, which are in lower case, in any case."""

    def convert(value: Any) -> str:
        text = value.strip().lower() if isinstance(value, str) else ""
        if text not in choices:
            raise ValueError(f"write one of {', '.join(choices)}")
        return text

    return convert


def several(item: Converter) -> Converter:
    """Return a converter for lists, which converts each element with `item`.

    A single value counts as a list of one element, and the string "none" as an empty list.
    """

    def convert(value: Any) -> tuple[Any, ...]:
        values = list(value) if isinstance(value, list | tuple) else [value]
        try:
            return () if values == ["none"] else tuple(dict.fromkeys(item(each) for each in values))
        except ValueError as error:
            # Other cases of "none" come second, because "None" may be the name of a store.
            if [str(each).strip().lower() for each in values] == ["none"]:
                return ()
            raise ValueError(f"{error}, or none alone") from error

    return convert
