"""What root writes into a board's directories can be read and replaced by the user that the board runs as."""

from __future__ import annotations

import os
import stat
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from shoal.config import Config
from shoal.errors import ConfigError
from shoal.node.node import Node
from shoal.security.certificates import make_ca
from shoal.security.identity import issue, load_identity
from shoal.security.tokens import TokenFile
from shoal.system.ownership import make_directories
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.group import main

USER, GROUP = 12_345, 12_346

for_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root writes for another user")


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """A directory of another user."""
    directory = tmp_path / "place"
    directory.mkdir(mode=0o750)
    os.chown(directory, USER, GROUP)
    return directory


def shoal(*arguments: str) -> None:
    result = CliRunner().invoke(main, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output


def foreign(directory: Path) -> list[Path]:
    """What is not of the directory's owner and group."""
    own = directory.stat()
    paths = list(directory.rglob("*"))
    assert paths
    return [path for path in paths if (path.stat().st_uid, path.stat().st_gid) != (own.st_uid, own.st_gid)]


@for_root
def test_tokens_keys_and_certificates(place: Path) -> None:
    shoal("tokens", "create", "--role", "admin", "--data-dir", str(place))
    shoal("ca", "init", "--cluster-id", "reef", "--ca-dir", str(place / "ca"))
    shoal("ca", "issue", "board-1", "--to", str(place / "card/tls"), "--ca-dir", str(place / "ca"))
    shoal("ca", "token", "board-2", "--ca-dir", str(place / "ca"))
    shoal("ca", "rotate", "begin", "--ca-dir", str(place / "ca"))
    assert foreign(place) == []
    assert stat.S_IMODE(place.stat().st_mode) == 0o750
    assert stat.S_IMODE((place / "tokens.json").stat().st_mode) == 0o600


@for_root
async def test_a_store_that_root_opens(place: Path) -> None:
    """As `sudo shoald`, `sudo shoal up` and `sudo shoal restore` do: databases, their logs, journal and lock."""
    node = await Node.open(Config(data_dir=place / "data"))
    try:
        await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", 1)])
        assert foreign(place) == []
    finally:
        await node.close()
    assert foreign(place) == []


@for_root
def test_a_directory_that_root_has_opened_to_a_group_gives_the_group_what_is_in_it(place: Path) -> None:
    """As /etc/shoal is for a service: it may read its key, and others may not."""
    os.chown(place, 0, GROUP)
    place.chmod(0o750)
    shoal("ca", "init", "--cluster-id", "reef", "--ca-dir", str(place.parent / "ca"))
    shoal("ca", "issue", "board-1", "--to", str(place / "tls"), "--ca-dir", str(place.parent / "ca"))
    assert foreign(place) == []
    assert stat.S_IMODE((place / "tls").stat().st_mode) == 0o750
    assert stat.S_IMODE((place / "tls/key.pem").stat().st_mode) == 0o640
    place.chmod(0o700)
    shoal("tokens", "create", "--role", "read", "--data-dir", str(place))
    assert stat.S_IMODE((place / "tokens.json").stat().st_mode) == 0o600


@for_root
def test_parents_that_are_made_on_the_way_are_the_users_as_well(place: Path) -> None:
    make_directories(place / "a/b/c")
    assert foreign(place) == []
    assert stat.S_IMODE((place / "a/b/c").stat().st_mode) == 0o700


def test_a_file_that_the_board_may_not_read_is_an_error_with_the_command_that_mends_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root of an earlier release has left such files."""
    issue(make_ca("reef"), "board-1", tmp_path)
    TokenFile(tmp_path).add("read")

    def refuse(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)
    for read, name in (
        (TokenFile(tmp_path).tokens, "tokens.json"),
        (partial(load_identity, tmp_path), "next-key.pem"),
    ):
        with pytest.raises(ConfigError, match=r"belongs to another user: sudo chown --reference=") as told:
            read()
        assert str(told.value).endswith(f"={tmp_path} {tmp_path / name}")
