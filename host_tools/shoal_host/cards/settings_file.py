"""Defines and parses the TOML provisioning file. Any function may raise ConfigError."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import msgspec

from shoal.config.converters import one_line, parse_toml
from shoal.config.spelling import convert_settings
from shoal.errors import ConfigError
from shoal.system.text_files import read_text

_FILE_BYTES_MAX: Final = 64 * 1024


class WifiTable(msgspec.Struct, frozen=True):
    """The `[wifi]` table. For an open network, set `password` to an empty string.

    `password` is always required, so that a forgotten password is noticed.
    """

    ssid: str
    password: str
    country: str


class BoardTable(msgspec.Struct, frozen=True):
    """`[[board]]`: the settings of a single board."""

    node_id: str
    address: str | None = None
    interface: str | None = None
    hosts: tuple[str, ...] = ()
    join_token_file: str | None = None
    tls_dir: str | None = None
    https_dir: str | None = None
    shoald: dict[str, Any] = {}
    mqtt_password: str | None = None


class SettingsFile(msgspec.Struct, frozen=True):
    """The content of a provisioning file. docs/reference/cards.md explains the keys."""

    cluster: str | None = None
    seeds: tuple[str, ...] = ()
    https: bool = True
    time_zone: str = "UTC"
    ntp_servers: tuple[str, ...] = ()
    ssh_keys: tuple[str, ...] = ()
    gateway: str | None = None
    dns: tuple[str, ...] = ()
    watchdog_s: int | None = None
    reading_interval_s: float | None = None
    wifi: WifiTable | None = None
    board: tuple[BoardTable, ...] = ()
    shoald: dict[str, Any] = {}
    mqtt_password: str | None = None


_TOP: Final = "above the first table"
_KEYS: Final[dict[str, tuple[str, ...]]] = {
    _TOP: SettingsFile.__struct_fields__,
    "below [wifi]": WifiTable.__struct_fields__,
    "below [[board]]": BoardTable.__struct_fields__,
}


def read_settings(file: Path) -> SettingsFile:
    """Read and validate a provisioning file."""
    try:
        table = parse_toml(read_small_file(file))
    except ConfigError as error:
        raise ConfigError(str(file), str(error).removeprefix(f"{error.key}: ")) from error
    boards = table.get("board", [])
    if not isinstance(boards, list):
        raise ConfigError("board", "begin each board with a line [[board]]")
    _check_keys(table, _TOP)
    _check_keys(table.get("wifi"), "below [wifi]")
    for board in boards:
        _check_keys(board, "below [[board]]")
    with as_config_error(str(file)):
        settings = convert_settings(table, SettingsFile)
    for key, values in (
        ("node_id", [board.node_id.lower() for board in settings.board]),
        ("address", [board.address.partition("/")[0] for board in settings.board if board.address]),
    ):
        if len(set(values)) < len(values):
            raise ConfigError(
                key, "two boards have the same value for this setting: make it unique for each board"
            )
    return settings


def read_small_file(file: Path) -> str:
    """The text of a file with settings or keys."""
    with as_config_error(str(file)), file.open("rb") as opened:
        content = opened.read(_FILE_BYTES_MAX + 1)
        if len(content) > _FILE_BYTES_MAX:
            raise ValueError("the file is too large to be settings or a key: choose another file")
        return read_text(content)


@contextmanager
def as_config_error(key: str) -> Iterator[None]:
    """Convert a ValueError or OSError in the `with` block into a ConfigError for the setting `key`."""
    try:
        yield
    except (ValueError, OSError, msgspec.ValidationError) as error:
        # Reword msgspec's messages, which use the terms of JSON, for someone who edits TOML.
        reason = str(error).replace("`$.", "`").replace(" | null", "")
        reason = reason.replace("Expected `array`", "Expected a list in [brackets]").replace(
            "Expected `str`,", "Expected text in quotes,"
        )
        raise ConfigError(key, reason) from error


def suggestion(word: str, known: Iterable[str], otherwise: str) -> str:
    """Return "did you mean ...?" with the known word closest to `word`, or `otherwise` if none is close."""
    close = difflib.get_close_matches(word[:80], list(known), n=1)
    return f"did you mean {close[0]}?" if close else otherwise


def _check_keys(table: object, place: str) -> None:
    known = _KEYS[place]
    for key in table if isinstance(table, dict) else ():
        if key in known:
            continue
        if proper := next((where for where, keys in _KEYS.items() if key in keys), None):
            raise ConfigError(key, f"move this line {proper}")
        advice = suggestion(key.lower(), known, f"use one of {', '.join(known)}")
        raise ConfigError(one_line(key), f"is not known, {advice}")
