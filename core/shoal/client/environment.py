"""Reads the node URLs and the token from the same environment variables as the command line."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from shoal.errors import ConfigError
from shoal.system.text_files import read_text


def urls_of(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the URLs in SHOAL_URL. Raises ConfigError if there are none."""
    urls = tuple(environ.get("SHOAL_URL", "").split())
    if not urls:
        raise ConfigError("urls", "pass at least one URL, such as http://127.0.0.1:4589, or set SHOAL_URL")
    for url in urls:
        if "," in url:
            raise ConfigError("SHOAL_URL", f"{url!r}: separate several addresses with spaces")
    return urls


def token_of(environ: Mapping[str, str]) -> str | None:
    """Return SHOAL_TOKEN, or else the content of the file named by SHOAL_TOKEN_FILE. Raises ConfigError."""
    token = environ.get("SHOAL_TOKEN")
    file = environ.get("SHOAL_TOKEN_FILE")
    return token or (token_in(Path(file), "SHOAL_TOKEN_FILE") if file else None)


def token_in(file: Path, setting: str) -> str:
    """Read a token from `file`. Raises ConfigError, which names `setting` as the source of the path."""
    try:
        return read_text(file.read_bytes()).strip()
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(setting, f"{file} cannot be read: {why}") from error
