"""Tests for the token file's contents, and for changes that another process makes to the file."""

from __future__ import annotations

import hashlib
import json
import os
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from shoal.client import connect
from shoal.errors import ConfigError, NotFound
from shoal.security.tokens import ROLES, TokenFile, check_sendable, find, make_token


def test_a_token_is_kept_as_its_hash_alone(tmp_path: Path) -> None:
    text = TokenFile(tmp_path).add("append", name="kitchen", streams=["board-*"], created_us=7)
    content = (tmp_path / "tokens.json").read_text()
    assert text not in content
    assert text.removeprefix("shoal_") not in content
    (kept,) = json.loads(content)["tokens"]
    assert kept["sha256"] == hashlib.sha256(text.encode()).hexdigest()
    assert kept["id"] == kept["sha256"][:12]
    assert (kept["role"], kept["name"], kept["streams"], kept["created_us"]) == (
        "append",
        "kitchen",
        ["board-*"],
        7,
    )


def test_the_stored_word_read_is_the_role_consume(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.add("consume")
    file.add("read")
    assert [each["role"] for each in json.loads(file.path.read_text())["tokens"]] == ["read", "read-only"]
    assert [(each.role, each.grants("consume")) for each in file.tokens()] == [
        ("consume", True),
        ("read", False),
    ]


def test_only_its_owner_reads_the_file(tmp_path: Path) -> None:
    file = TokenFile(tmp_path / "made")
    file.add("read")
    assert file.path.stat().st_mode & 0o777 == 0o600
    file.path.chmod(0o644)
    file.add("read")
    assert file.path.stat().st_mode & 0o777 == 0o600
    assert list(file.path.parent.iterdir()) == [file.path]


def test_a_token_is_found_by_its_text_and_by_nothing_else(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    first, second = file.add("read"), file.add("admin")
    found = find(file.tokens(), second)
    assert found is not None
    assert found.role == "admin"
    for wrong in ("", first[:-1], first + "0", first.upper(), found.sha256, "\udcff"):
        assert find(file.tokens(), wrong) is None


def test_texts_are_long_and_never_the_same() -> None:
    texts = {make_token("read")[0] for _ in range(100)}
    assert len(texts) == 100
    assert {len(text) for text in texts} == {len("shoal_") + 64}


@pytest.mark.parametrize("own", ROLES)
def test_each_role_includes_the_ones_before_it(own: str) -> None:
    _, token = make_token(own)  # type: ignore[arg-type]
    assert [role for role in ROLES if token.grants(role)] == list(ROLES[: ROLES.index(token.role) + 1])


def test_a_change_by_another_process_is_seen(tmp_path: Path) -> None:
    """The two `TokenFile` objects stand for the server and the `shoal tokens` command."""
    server, cli = TokenFile(tmp_path), TokenFile(tmp_path)
    assert server.tokens() == ()
    text = cli.add("read")
    (token,) = server.tokens()
    assert find(server.tokens(), text) == token
    assert cli.remove(token.id) == token
    assert server.tokens() == ()
    (tmp_path / "tokens.json").unlink()
    assert server.tokens() == ()


def test_an_unchanged_file_is_read_once(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.add("read")
    assert file.tokens() is file.tokens()


def test_removing_an_unknown_token_raises_not_found(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.add("read")
    with pytest.raises(NotFound):
        file.remove("nope")
    assert len(file.tokens()) == 1


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b"[]",
        b"\xff",
        b'{"format":2,"tokens":[]}',
        b'{"format":1}',
        b'{"format":1,"tokens":[{"id":"a","sha256":"b","role":"king"}]}',
        b'{"format":1,"tokens":[{"id":"a","sha256":"b","role":"read","extra":1}]}',
    ],
)
def test_an_unusable_file_is_an_error_and_does_not_disable_authentication(
    tmp_path: Path, content: bytes
) -> None:
    """If a damaged token file were read as "no tokens", the node would accept every request."""
    file = TokenFile(tmp_path)
    file.add("read")
    file.path.write_bytes(content)
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"tokens\.json"):
            file.tokens()


def test_a_failed_write_leaves_the_old_file(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.add("read")
    before = file.path.read_bytes()
    (tmp_path / "tokens.json.new").mkdir()  # a directory blocks the path of the temporary file
    with pytest.raises(ConfigError, match="not changed"):
        file.add("read")
    assert file.path.read_bytes() == before


def test_a_file_that_an_editor_saved_is_read_or_its_encoding_named(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.add("read", name="Küche")
    content = file.path.read_text(encoding="utf-8")
    file.path.write_text(f"\ufeff{content}", encoding="utf-8", newline="\r\n")
    assert [token.name for token in file.tokens()] == ["Küche"]
    file.path.write_text(content, encoding="utf-16")
    with pytest.raises(ConfigError, match="line 1 is UTF-16: save the file as UTF-8"):
        file.tokens()


def test_a_file_that_cannot_be_read_is_not_written_over(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    file.path.write_text("{")
    with pytest.raises(ConfigError, match="repair or remove"):
        file.add("read")
    assert file.path.read_text() == "{"


def test_changes_at_the_same_time_lose_no_token(tmp_path: Path) -> None:
    """Each thread opens the token file separately, like concurrent `shoal tokens` commands."""
    left = [TokenFile(tmp_path).add("read") for _ in range(8)]

    def change(number: int) -> str:
        old = find(TokenFile(tmp_path).tokens(), left[number])
        assert old is not None
        TokenFile(tmp_path).remove(old.id)
        return TokenFile(tmp_path).add("read")

    with ThreadPoolExecutor(8) as threads:
        made = list(threads.map(change, range(8)))
    kept = TokenFile(tmp_path).tokens()
    assert len(kept) == 8
    assert all(find(kept, text) is not None for text in made)


def test_a_change_is_on_the_disk_when_it_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is replaced by a rename, which is durable only after the directory is synced."""
    steps: list[str] = []
    sync, replace = os.fsync, Path.replace

    def note_sync(descriptor: int) -> None:
        steps.append("directory" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file")
        sync(descriptor)

    def note_replace(source: Path, target: Path) -> Path:
        steps.append("rename")
        return replace(source, target)

    monkeypatch.setattr(os, "fsync", note_sync)
    monkeypatch.setattr(Path, "replace", note_replace)
    TokenFile(tmp_path).add("read")
    assert steps == ["file", "rename", "directory"]


def test_tokens_are_required_once_the_first_one_is_created(tmp_path: Path) -> None:
    file = TokenFile(tmp_path)
    assert not file.requires_token()
    file.add("read")
    assert file.requires_token()
    file.remove(file.tokens()[0].id)
    assert (file.tokens(), file.requires_token()) == ((), True)


@pytest.mark.parametrize("text", ["a\nb", "a\0b", "t\u00f6ken", "\udcff"])
def test_a_token_that_cannot_be_sent_in_a_header_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="cannot be sent"):
        check_sendable(text)
    with pytest.raises(ConfigError, match="cannot be sent"):
        connect("http://127.0.0.1:4589", token=text)
    check_sendable(make_token("read")[0])
