"""Tests for the access token that `shoal up` creates for its own use.

The token must be created only when needed, have few rights, and be revoked afterwards.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import ConfigError
from shoal.security.tokens import TokenFile, find
from shoal_host.local.own_token import OWN_NAME, OwnToken


def names(data_dir: Path) -> list[str]:
    return [token.name for token in TokenFile(data_dir).tokens()]


def test_no_token_is_created_while_the_node_requires_none(tmp_path: Path) -> None:
    own = OwnToken(tmp_path, None)
    own.begin()
    own.renew()
    assert (own.text, names(tmp_path)) == (None, [])


def test_a_token_is_created_once_when_required_and_revoked_afterwards(tmp_path: Path) -> None:
    own = OwnToken(tmp_path, None)
    own.begin()
    TokenFile(tmp_path).add("admin", name="mine")
    own.renew()
    own.renew()
    assert own.text is not None
    token = find(TokenFile(tmp_path).tokens(), own.text)
    assert token is not None
    assert (token.role, token.streams, token.name) == ("append", ("board-*",), OWN_NAME)
    assert names(tmp_path) == ["mine", OWN_NAME]
    own.revoke()
    assert names(tmp_path) == ["mine"]


def test_a_revoked_token_is_replaced(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.add("admin", name="mine")
    own = OwnToken(tmp_path, None)
    own.begin()
    first = own.text
    file.remove(file.tokens()[1].id)
    own.renew()
    assert own.text not in {None, first}


def test_a_token_in_use_is_kept_when_the_node_restarts(tmp_path: Path) -> None:
    TokenFile(tmp_path).add("admin", name="mine")
    own = OwnToken(tmp_path, None)
    own.begin()
    shown = own.text
    own.begin()
    assert (own.text, names(tmp_path)) == (shown, ["mine", OWN_NAME])


def test_the_token_of_a_killed_run_is_revoked_by_the_next_run(tmp_path: Path) -> None:
    TokenFile(tmp_path).add("admin", name="mine")
    killed = OwnToken(tmp_path, None)
    killed.begin()
    OwnToken(tmp_path, "a-token-of-ones-own").begin()
    assert names(tmp_path) == ["mine"]
    own = OwnToken(tmp_path, None)
    own.begin()
    assert names(tmp_path) == ["mine", OWN_NAME]
    killed.revoke()
    assert names(tmp_path) == ["mine", OWN_NAME]


def test_a_token_from_the_user_is_used_unchanged(tmp_path: Path) -> None:
    TokenFile(tmp_path).add("admin", name="mine")
    own = OwnToken(tmp_path, "given")
    own.begin()
    own.renew()
    assert (own.text, names(tmp_path)) == ("given", ["mine"])
    with pytest.raises(ConfigError, match="cannot be sent"):
        OwnToken(tmp_path, "a\nb")


def test_nodes_that_share_a_token_file_do_not_revoke_each_others_tokens(tmp_path: Path) -> None:
    TokenFile(tmp_path).add("admin", name="mine")
    for name in ("shoal up, n1", "shoal up, n2", "shoal up, n1"):
        OwnToken(tmp_path, None, name).begin()
    assert names(tmp_path) == ["mine", "shoal up, n2", "shoal up, n1"]
