"""`--config FILE` reads files saved by any system's editor, under any locale."""

from __future__ import annotations

import codecs
import os
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.__main__ import read_config
from shoal.errors import ConfigError

TOML = '# Küche\ndata_dir = "/srv/küche"\n\n[storage]\ncommit_rows = 7\n'
ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


@pytest.mark.parametrize(
    "raw",
    [codecs.BOM_UTF8 + TOML.encode()] + [TOML.replace("\n", end).encode() for end in ("\n", "\r\n", "\r")],
)
def test_a_byte_order_mark_and_any_line_endings_are_accepted(tmp_path: Path, raw: bytes) -> None:
    (tmp_path / "shoal.toml").write_bytes(raw)
    config = read_config({"config": str(tmp_path / "shoal.toml")}, {})
    assert (config.data_dir, config.storage.commit_rows) == (Path("/srv/küche"), 7)


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (TOML.encode("utf-16"), "line 1 is UTF-16: save the file as UTF-8"),
        (TOML.encode("cp1252"), "line 1 is not UTF-8; it has the byte 0xFC ('ü' in Windows-1252): save"),
        (
            b"listen\xc2\xa0= 1",
            "line 1, column 7: Expected '=' after a key in a key/value pair; found U+00A0",
        ),
        (b"\ndata_dir = /srv", "line 2, column 12: Invalid value; a text needs quotes around it"),
        ("data_dir = “/srv”".encode(), "line 1, column 12: Invalid value; found U+201C, left double"),
    ],
)
def test_a_mistake_is_named_by_line_and_cause(tmp_path: Path, raw: bytes, message: str) -> None:
    (tmp_path / "shoal.toml").write_bytes(raw)
    with pytest.raises(ConfigError) as caught:
        read_config({"config": str(tmp_path / "shoal.toml")}, {})
    assert message in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["shoal", "shoal_host.cli"])
def test_paths_are_utf8_under_an_ascii_locale(tmp_path: Path, module: str) -> None:
    (tmp_path / "küche").write_bytes(b"")
    command = {
        "shoal": ("--data-dir", "küche"),
        "shoal_host.cli": ("verify", "--data-dir", "küche"),
    }[module]
    ended = subprocess.run(
        [sys.executable, "-m", module, *command],
        check=False,
        env=os.environ | ASCII_LOCALE,
        cwd=tmp_path,
        capture_output=True,
    )
    message = ended.stderr.decode()
    assert ended.returncode == 2
    assert "küche" in message
    assert "Traceback" not in message


@pytest.mark.slow
def test_an_embedding_program_is_told_how_to_use_utf8(tmp_path: Path) -> None:
    program = "import shoal\nshoal.open('main', data_dir='k\\u00fcche')"
    ended = subprocess.run(
        [sys.executable, "-c", program],
        check=False,
        env=os.environ | ASCII_LOCALE,
        cwd=tmp_path,
        capture_output=True,
    )
    assert b"ConfigError: data_dir: the locale cannot encode 'k\\xfcche': start Python with" in ended.stderr
