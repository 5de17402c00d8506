"""Tests for the files, output and errors of `shoal ca`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import shoal.sync
from shoal.cluster.enrolment.join_tokens import JoinTokens, read_token
from shoal.security.authority import load_authority
from shoal.security.identity import NEXT_KEY_FILE, load_identity
from shoal.storage.journal.segment_files import SUFFIX
from tests.support.fixtures.cli import run


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def run_json(*arguments: str, **options: Any) -> Any:
    """Run a `shoal ca` command that must succeed, and return its JSON output."""
    result = run("ca", *arguments, "--json", **options)
    assert (result.exit_code, result.stderr) == (0, ""), result.stderr
    return json.loads(result.stdout)


def refused(*arguments: str, code: int, **options: Any) -> str:
    result = run("ca", *arguments, **options)
    assert (result.exit_code, result.stdout) == (code, "")
    return result.stderr


def test_an_authority_is_made_and_shown(directory: Path) -> None:
    created = run_json("init", "--cluster-id", "reef")
    assert created["cluster_id"] == "reef"
    assert [each["signs"] for each in created["authorities"]] == [True]
    assert run_json("show") == created
    assert load_authority(directory / "shoal-ca").cluster_id == "reef"
    shown = run("ca", "show").stdout
    assert created["authorities"][0]["fingerprint"] in shown


def test_existing_files_are_not_overwritten(directory: Path) -> None:
    first = run_json("init", "--cluster-id", "reef")
    assert "another directory" in refused("init", "--cluster-id", "reef", code=2)
    run_json("issue", "board-1", "--to", "one")
    assert "another directory" in refused("issue", "board-2", "--to", "one", code=2)
    run_json("init", "--cluster-id", "lagoon", "--ca-dir", "other")
    assert "another directory" in refused("issue", "board-1", "--to", "one", "--ca-dir", "other", code=2)
    assert run_json("show") == first
    assert load_identity(directory / "one").cluster_id == "reef"


def test_names_that_contradict_the_data_directory_are_refused(directory: Path) -> None:
    with shoal.sync.open("main", directory / "data"):
        cluster_id = run_json("init", "--data-dir", "data")["cluster_id"]
    node_id = run_json("issue", "--data-dir", "data", "--to", "one")["node_id"]
    assert run_json("issue", node_id, "--data-dir", "data", "--to", "one")["cluster_id"] == cluster_id
    assert "leave NODE_ID out" in refused("issue", "board-1", "--data-dir", "data", "--to", "two", code=2)
    other = ("--ca-dir", "other")
    assert cluster_id in refused("init", "--cluster-id", "reef", "--data-dir", "data", *other, code=2)
    run_json("init", "--cluster-id", "reef", *other)
    assert "ca init --data-dir" in refused("issue", "--data-dir", "data", "--to", "two", *other, code=2)
    assert not (directory / "two").exists()


def test_a_name_or_a_directory_with_data_is_required(directory: Path) -> None:
    assert "--data-dir" in refused("init", code=2)
    assert "no journal" in refused("init", "--data-dir", "missing", code=2)
    (directory / "data" / "journal").mkdir(parents=True)
    (directory / "data" / "journal" / f"1{SUFFIX}").write_bytes(b"noise")
    assert "shorter than its header" in refused("init", "--data-dir", "data", code=2)
    assert [path.name for path in directory.iterdir()] == ["data"]


def test_a_nodes_directory_is_made_and_renewed(directory: Path) -> None:
    run_json("init", "--cluster-id", "reef")
    first = run_json("issue", "board-1", "--to", "one")
    assert load_identity(directory / "one").key_hash.hex() == first["key_hash"]
    assert run_json("issue", "board-1", "--to", "one")["key_hash"] == first["key_hash"]
    renewed = run_json("issue", "board-1", "--to", "one", "--new-key")
    assert renewed["key_hash"] != first["key_hash"]
    assert not (directory / "one" / NEXT_KEY_FILE).exists()
    assert not (directory / "one" / "ca-key.pem").exists()


def test_a_node_that_enrols_can_have_tokens(directory: Path) -> None:
    run_json("init", "--cluster-id", "reef")
    assert "shoal ca init" in refused("join-tokens", "create", "--ca-dir", "one", code=2)
    run_json("issue", "board-1", "--to", "one", "--enrols")
    created = run_json("join-tokens", "create", "board-2", "--ca-dir", "one", "--minutes", "5")
    assert created["node_id"] == "board-2"
    assert created["left_s"] == 300
    assert JoinTokens(directory / "one").find(read_token(created["token"]).secret, None).id == created["id"]


def test_a_token_is_shown_once_listed_and_revoked(directory: Path) -> None:
    run_json("init", "--cluster-id", "reef")
    text = run("ca", "join-tokens", "create").stdout.strip()
    assert read_token(text).fingerprint.hex() == run_json("show")["authorities"][0]["fingerprint"]
    (listed,) = run_json("join-tokens", "list")["tokens"]
    assert "token" not in listed
    assert text not in run("ca", "join-tokens", "list").stdout
    assert listed["id"] in run("ca", "join-tokens", "list").stdout
    assert run_json("join-tokens", "revoke", listed["id"])["id"] == listed["id"]
    assert run_json("join-tokens", "list") == {"tokens": []}
    assert listed["id"] in refused("join-tokens", "revoke", listed["id"], code=4)


def test_a_rotation_prints_what_to_do_before_the_next_step(directory: Path) -> None:
    first = run_json("init", "--cluster-id", "reef")
    for step, then in (
        ("begin", "rotate switch"),
        ("switch", "rotate finish"),
        ("finish", "no longer trusted"),
    ):
        result = run("ca", "rotate", step)
        assert result.exit_code == 0
        assert then in result.stdout
        assert len(run_json("show")["authorities"]) == (1 if step == "finish" else 2)
    assert run_json("show")["authorities"] != first["authorities"]
    assert "is 'begin'" in refused("rotate", "finish", code=2)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("init", "--cluster-id", "a/b", "--ca-dir", "x"), "letters, digits"),
        (("issue", "a/b", "--to", "one"), "letters, digits"),
        (("join-tokens", "create", "a b"), "letters, digits"),
        (("join-tokens", "create", "--minutes", "4"), "at least 5 minutes"),
        (("rotate", "halt"), "begin"),
        (("show", "--ca-dir", "nowhere"), "shoal ca init"),
        (("issue", "a", "--to", "one", "--ca-dir", "nowhere"), "shoal ca init"),
        (("serve", "--listen", "nothing"), "HOST:PORT"),
        (("serve", "--ca-dir", "nowhere"), "shoal ca init"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_invalid_arguments_change_nothing_and_explain_the_correction(
    directory: Path, arguments: tuple[str, ...], message: str
) -> None:
    run_json("init", "--cluster-id", "reef")
    before = sorted(directory.rglob("*"))
    assert message in refused(*arguments, code=2)
    assert sorted(directory.rglob("*")) == before


@pytest.mark.parametrize(
    ("given", "code", "message"),
    [
        ("", 2, "shoal ca join-tokens create"),
        ("shoaljoin-1-AAAA", 2, "mistyped"),
        (b"\xff", 2, "line 1 is not UTF-8"),
        ("shoaljoin-1-AAAA".encode("utf-16"), 2, "line 1 is UTF-16: save the file as UTF-8"),
    ],
)
def test_enrolment_with_an_invalid_token_is_refused(given: str | bytes, code: int, message: str) -> None:
    arguments = ("enrol", "--from", "127.0.0.1:1", "--token-file", "-", "--to", "one")
    assert message in refused(*arguments, code=code, stdin=given)


def test_an_unreachable_enrolment_server_suggests_ca_serve(directory: Path) -> None:
    run_json("init", "--cluster-id", "reef")
    text = run_json("join-tokens", "create")["token"]
    arguments = ("enrol", "board", "--from", "127.0.0.1:1", "--token-file", "-", "--to", "one")
    assert "shoal ca serve" in refused(*arguments, code=5, stdin=f"\ufeff{text}\r\n")
    assert not (directory / "one" / "cert.pem").exists()


def test_join_tokens_have_their_own_command_group_and_the_old_commands_are_hidden(directory: Path) -> None:
    run_json("init", "--cluster-id", "reef")
    created = run_json("join-tokens", "create", "board-2")
    assert [each["id"] for each in run_json("join-tokens", "list")["tokens"]] == [created["id"]]
    assert run_json("join-tokens", "list") == run_json("join-tokens", "list")
    assert run_json("join-tokens", "revoke", created["id"])["id"] == created["id"]
    assert run_json("join-tokens", "list") == {"tokens": []}
    commands = run("ca", "--help").stdout.split("Commands:")[1]
    assert {line.split()[0] for line in commands.splitlines() if line[:3].strip()} == {
        *("enrol", "init", "issue", "join-tokens", "rename", "rotate", "serve", "show"),
    }
