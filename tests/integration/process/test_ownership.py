"""Tests that a node's user can read and replace the files that root writes into the node's directories."""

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

pytestmark = pytest.mark.root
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
    """The paths whose owner or group differs from that of the directory."""
    own = directory.stat()
    paths = list(directory.rglob("*"))
    assert paths
    return [path for path in paths if (path.stat().st_uid, path.stat().st_gid) != (own.st_uid, own.st_gid)]


@for_root
def test_tokens_keys_and_certificates_belong_to_the_owner_of_the_directory(place: Path) -> None:
    shoal("tokens", "create", "--role", "admin", "--data-dir", str(place))
    shoal("ca", "init", "--cluster-id", "reef", "--ca-dir", str(place / "ca"))
    shoal("ca", "issue", "board-1", "--to", str(place / "card/tls"), "--ca-dir", str(place / "ca"))
    shoal("ca", "join-tokens", "create", "board-2", "--ca-dir", str(place / "ca"))
    shoal("ca", "rotate", "begin", "--ca-dir", str(place / "ca"))
    assert foreign(place) == []
    assert stat.S_IMODE(place.stat().st_mode) == 0o750
    assert stat.S_IMODE((place / "tokens.json").stat().st_mode) == 0o600


@for_root
async def test_the_files_of_a_store_that_root_opens_belong_to_the_owner_of_the_directory(place: Path) -> None:
    """Commands such as `sudo shoald` create files as root. The directory's owner must still be able to use them."""
    node = await Node.open(Config(data_dir=place / "data"))
    try:
        await node.store("main").streams.append("s", ANY_VERSION, [NewEvent("t", 1)])
        # Ignore the spare journal segment: a background thread creates it, and sets its owner a moment later.
        assert [path for path in foreign(place) if path.name != "spare"] == []
    finally:
        await node.close()
    assert foreign(place) == []


@for_root
def test_files_in_a_group_readable_directory_of_root_are_readable_by_the_group(place: Path) -> None:
    """/etc/shoal is such a directory: the service reads its key through the group, and other users cannot."""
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
def test_created_parent_directories_belong_to_the_user_too(place: Path) -> None:
    make_directories(place / "a/b/c")
    assert foreign(place) == []
    assert stat.S_IMODE((place / "a/b/c").stat().st_mode) == 0o700


def test_an_unreadable_file_is_reported_with_the_command_that_fixes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When an earlier release ran as root, it left files that the node's own user cannot read."""
    issue(make_ca("reef"), "board-1", tmp_path)
    TokenFile(tmp_path).add("read")

    def refuse(path: Path) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    monkeypatch.setattr(Path, "read_bytes", refuse)
    for read, name in (
        (TokenFile(tmp_path).tokens, "tokens.json"),
        (partial(load_identity, tmp_path), "next-key.pem"),
    ):
        with pytest.raises(ConfigError, match=r"belongs to another user: sudo chown --reference=") as caught:
            read()
        assert str(caught.value).endswith(f"={tmp_path} {tmp_path / name}")
