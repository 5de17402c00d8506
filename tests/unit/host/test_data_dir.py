"""Tests how commands that work directly on a node's files check the data directory that they are given."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.fixtures.cli import run


def test_creating_a_token_for_a_node_that_was_never_started_warns(tmp_path: Path) -> None:
    options = ("tokens", "create", "--role", "admin", "--data-dir", str(tmp_path))
    assert f"no node has been started on {tmp_path} yet" in run(*options).stderr
    (tmp_path / "tokens.json").unlink()
    (tmp_path / "db").mkdir()
    (tmp_path / "db" / "CURRENT").write_text("1")
    assert "no node" not in run(*options).stderr


@pytest.mark.parametrize(
    "command",
    [("tokens", "create", "--role", "admin"), ("tokens", "list"), ("tokens", "revoke", "a"), ("verify",)],
)
def test_the_parent_directory_of_several_nodes_is_refused(tmp_path: Path, command: tuple[str, ...]) -> None:
    (tmp_path / "tls" / "n1").mkdir(parents=True)
    result = run(*command, "--data-dir", str(tmp_path))
    assert result.exit_code == 2
    assert f"name the directory of one, such as {tmp_path / 'n1'}" in result.stderr
    assert not (tmp_path / "tokens.json").exists()
