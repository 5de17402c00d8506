"""The text of an invitation, the inviter's decisions, and what a join does to a data directory."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from shoal.__main__ import read_config
from shoal.cluster.enrolment.messages import Welcome
from shoal.errors import ConfigError, ShoalError
from shoal.observe.cluster_view import Cluster
from shoal_host.invitations import joiner
from shoal_host.invitations.admission import check_invitation, next_step
from shoal_host.invitations.board import Board, write_settings
from shoal_host.invitations.first_member import common_settings
from shoal_host.invitations.text import Invitation, read_invitation, write_invitation
from tests.support.fakes.cluster_views import cluster_view

INVITATION = Invitation(bytes(range(32)), bytes(range(16)), "new", ("127.0.0.1:4591",))
LINE = write_invitation(INVITATION)


def test_an_invitation_survives_being_wrapped() -> None:
    assert read_invitation(f" {LINE[:40]}\r\n{LINE[40:]}\n") == INVITATION


def test_every_changed_character_and_every_truncation_is_refused() -> None:
    for at, char in enumerate(LINE):
        for text in (LINE[:at], *(LINE[:at] + other + LINE[at + 1 :] for other in "ABé" if other != char)):
            with pytest.raises(ConfigError, match="whole line"):
                read_invitation(text)


@given(st.binary())
def test_arbitrary_bytes_are_no_invitation(content: bytes) -> None:
    with pytest.raises(ConfigError):
        read_invitation("shoalinvite-1-" + base64.urlsafe_b64encode(content).decode())


def view(met_key: str = "", **states: str) -> Cluster:
    members = [
        {"id": name, "role": state, "alive": state != "down", "lag": 0, "addresses": []}
        for name, state in ({"one": "leader"} | states).items()
    ]
    met = [{"id": "new", "key_hash": met_key, "addresses": [], "empty": True}] if met_key else []
    return cluster_view(leader="one", members=members, met=met, quorum={"size": 2, "alive": 3, "margin": 1})


@pytest.mark.parametrize(
    ("seen", "old", "action"),
    [
        (view("invited"), None, "add"),
        (view("from a join token"), None, "wait"),
        (view(old="down"), "old", "wait"),
        (view(old="down", new="learner"), "old", "wait"),
        (view(old="follower", new="down"), "old", "wait"),
        (view(old="down", new="follower"), "old", "remove"),
        (view(new="follower"), "old", "finish"),
        (view(new="follower"), "new", "wait"),
    ],
)
def test_only_the_invited_key_is_added_and_the_old_member_leaves_last(
    seen: dict[str, Any], old: str | None, action: str
) -> None:
    assert next_step(seen, "new", "invited", old, added=False).action == action


@pytest.mark.parametrize(
    ("seen", "old", "advice"),
    [
        (structs.replace(view(), mode="single"), None, "on its board"),
        (structs.replace(view(), leader=None), None, "shoal cluster recover"),
        (view(), "typo", "one of one"),
        (view(new="follower"), "new", "another name"),
        (view(new="follower", old="down"), "old", "shoal cluster remove old"),
        (view(new="down"), None, "--replace new"),
    ],
)
def test_an_invitation_that_cannot_work_is_refused(
    seen: dict[str, Any], old: str | None, advice: str
) -> None:
    with pytest.raises(ShoalError, match=advice):
        check_invitation(seen, "new", old)


def test_a_copy_of_the_authority_supplies_settings_that_the_owner_can_override(tmp_path: Path) -> None:
    first = {"store": ["farm"], "limits.depth": 9, "limits.tag_bytes": 7}
    write_settings(tmp_path / "one/member", first, b"s" * 16)
    common_settings(Board(tmp_path / "one"), tmp_path / "ca")
    write_settings(tmp_path / "two/member", *common_settings(None, tmp_path / "ca"))
    config = read_config({"data_dir": str(tmp_path / "two"), "mode": "single"}, {"SHOAL_LIMITS_DEPTH": "5"})
    assert (config.mode, config.initial_cluster_size, config.stores[0].name) == ("cluster", 0, "farm")
    assert (config.limits.depth, config.limits.tag_bytes) == (5, 7)
    assert config.discovery.secret_file is not None
    assert config.discovery.secret_file.read_bytes() == b"s" * 16


def test_a_member_without_its_settings_does_not_start_as_a_single_node(tmp_path: Path) -> None:
    (tmp_path / "member").mkdir()
    with pytest.raises(ConfigError, match="copy it from another member"):
        read_config({"data_dir": str(tmp_path)}, {})


@pytest.mark.parametrize("moves", range(4))
def test_a_join_that_is_interrupted_between_two_moves_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moves: int
) -> None:
    names = {"db", "journal", "tokens.json"}
    for name in (*names, "notes.txt"):
        (tmp_path / name).touch()
    cuts = iter([*[False] * moves, True])

    def move(source: Path, target: Path) -> None:
        if next(cuts, False):
            raise KeyboardInterrupt
        source.replace(target)

    async def fake_inviter(*_: object) -> Welcome:
        return Welcome({}, b"s" * 16, "joined", votes=True)

    monkeypatch.setattr(joiner, "move_durably", move)
    monkeypatch.setattr("shoal.system.node_files.move_durably", move)
    monkeypatch.setattr(joiner, "ask_inviter", fake_inviter)
    with pytest.raises(KeyboardInterrupt):
        joiner.Joiner(INVITATION, Board(tmp_path)).run(lambda _: None)
    assert not (tmp_path / "member").exists()
    assert (tmp_path / "tokens.json").exists() or not (tmp_path / "journal").exists()
    assert joiner.Joiner(INVITATION, Board(tmp_path)).run(lambda _: None) == "joined"
    assert {path.name for path in tmp_path.glob("before-join-*/*")} == names
    assert (tmp_path / "notes.txt").exists()
