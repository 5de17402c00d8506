"""`shoal tokens` and `shoal doctor` do not report success for tokens and keys that cannot work."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.model.machine.shared_tokens import TOKENS_BYTES_MAX
from shoal.security.token_record import TokenRecord, save_record
from shoal.security.tokens import TokenFile
from shoal_host.commands.boards.doctor import Check, _settings
from tests.support.fixtures.cli import run


def test_an_empty_stream_pattern_is_refused(tmp_path: Path) -> None:
    result = run("tokens", "create", "--role", "read", "--stream", "", "--data-dir", str(tmp_path))
    assert (result.exit_code, result.stdout) == (2, "")
    assert not TokenFile(tmp_path).requires_token()


def test_a_token_that_the_cluster_cannot_store_is_not_created(tmp_path: Path) -> None:
    TokenFile(tmp_path).add("admin", name="n" * (TOKENS_BYTES_MAX - 150))
    save_record(tmp_path, TokenRecord(shared=True))
    create = ("tokens", "create", "--role", "read", "--data-dir", str(tmp_path))
    result = run(*create)
    assert (result.exit_code, result.stdout) == (2, "")
    assert "revoke" in result.stderr
    assert len(TokenFile(tmp_path).tokens()) == 1
    save_record(tmp_path, TokenRecord(shared=False))
    assert run(*create).exit_code == 0


def test_an_empty_list_says_that_the_directory_is_not_that_of_a_node(tmp_path: Path) -> None:
    result = run("tokens", "list", "--json", "--data-dir", str(tmp_path / "mistyped"))
    assert json.loads(result.stdout) == {"tokens": []}
    assert "no node has been started" in result.stderr


@pytest.mark.parametrize(
    ("text", "step"),
    [
        ('mode = "cluster"\n[discovery]\nmethods = "none"', "keys"),
        ('[http]\ntls_cert = "missing.pem"\ntls_key = "missing.key"', "HTTPS"),
        ('tls_dir = "missing"', "HTTPS"),
    ],
)
def test_doctor_fails_for_keys_with_which_the_node_would_not_start(
    tmp_path: Path, text: str, step: str
) -> None:
    (tmp_path / "shoal.toml").write_text(text)
    rows: list[Check] = []
    _settings(str(tmp_path / "shoal.toml"), rows)
    assert [row.step for row in rows if row.result == "FAILS"] == [step]
