"""The backup key, the file that it opens, and the rules for what comes out of that."""

import json
from hashlib import sha256
from random import Random

import pytest

from shoal.config import load
from shoal.errors import ConfigError, DatabaseCorrupt, InvalidRequest
from shoal.node.backups.sealed import seal, unseal
from shoal.node.backups.secrets import Document, Secrets, StoreSecrets, with_secrets
from shoal.security.backup_key import ensure_key
from shoal.security.token_rules import without_those_of_boards
from shoal.security.tokens import make_token

KEY = "ab" * 32


@pytest.mark.parametrize("text", [KEY, f"{KEY}\n", f"\ufeff{KEY.upper()}\r\n", f" {KEY[:9]}\n{KEY[9:]} \n\n"])
def test_a_key_is_read_as_editors_save_it(tmp_path, text):
    (tmp_path / "key").write_bytes(text.encode())
    assert ensure_key(tmp_path / "key") == KEY


@pytest.mark.parametrize("content", [b"", b"\n", KEY[1:].encode(), KEY.encode("utf-16")])
def test_a_file_that_is_no_key_is_neither_replaced_nor_quoted(tmp_path, content):
    (tmp_path / "key").write_bytes(content)
    with pytest.raises(ConfigError, match=r"64 hexadecimal|as UTF-8") as refusal:
        ensure_key(tmp_path / "key")
    assert "abab" not in str(refusal.value)
    assert (tmp_path / "key").read_bytes() == content


def test_a_key_is_private_and_never_on_the_disk_that_it_protects(tmp_path):
    assert ensure_key(tmp_path / "a") == ensure_key(tmp_path / "a") != ensure_key(tmp_path / "b")
    assert (tmp_path / "a").stat().st_mode & 0o077 == 0
    with pytest.raises(ConfigError, match="outside backup_dir"):
        load({"backup_dir": "/mnt/usb", "backup_key_file": "/mnt/usb/key"}, {}, None)


def test_every_altered_or_shortened_file_is_refused(tmp_path):
    file, secrets, random = tmp_path / "file", Secrets(("0" * 16,), (make_token("read")[1],)), Random(1)
    file.write_bytes(content := seal(secrets, KEY, bytes(12)))
    assert unseal(file, KEY) == secrets
    for at in range(len(content) - 32):
        altered = bytearray(content[:-32])
        altered[at] ^= random.randrange(1, 256)
        for body in (altered, content[:at]):
            for digest, error in ((content[-32:], DatabaseCorrupt), (sha256(body).digest(), InvalidRequest)):
                file.write_bytes(body + digest)
                with pytest.raises(error):
                    unseal(file, KEY)


def test_only_the_tokens_of_boards_are_left_out():
    names = (
        "board agent",
        "agent on barn",
        "app on barn",
        "shoal up, a",
        "inviting b",
        "app on my phone",
        "",
    )
    tokens = [make_token("admin", name=name, created_us=1)[1] for name in names]
    tokens.append(make_token("append", name="app on shed")[1])
    assert [each.name for each in without_those_of_boards(tokens)] == ["app on my phone", ""]


def document(content, secrets=None):
    return Document(1, json.dumps(content).encode(), secrets and json.dumps(secrets).encode())


def test_the_newest_secret_wins_and_each_target_gets_another():
    alarm = {
        "warm": {"rule": {"notify": ["https://a/***", "https://b/***", "https://b/***", "https://c/***"]}}
    }
    own = {"alarms": document(alarm, {"warm": ["https://b/***", "https://a/new"]})}
    carried = StoreSecrets(
        {"alarm/warm": ["https://a/old", "https://b/1", "https://b/2"], "alarm/x": ["https://c/1"]}
    )
    found = with_secrets({"alarms/3": document(alarm)}, own, [carried], "", is_related=False)
    urls = ["https://a/new", "https://b/1", "https://b/2", "https://c/***"]
    assert json.loads(found["alarms/3"].secrets) == {"warm": urls}


@pytest.mark.parametrize(
    ("input_id", "own_input", "wanted"), [("1", "", "own"), ("2", "", "old"), ("2", "barn", "own")]
)
def test_the_session_that_the_broker_has_is_resumed(input_id, own_input, wanted):
    name = "inputs/barn/session"
    restored, own = document({"input_id": "1", "carried_id": "old"}), document({"input_id": input_id}, "own")
    found = with_secrets({name: restored}, {name: own}, [], own_input, is_related=False)[name]
    assert (json.loads(found.content)["input_id"], json.loads(found.secrets)) == ("1", wanted)
