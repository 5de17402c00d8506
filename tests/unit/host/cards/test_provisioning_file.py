"""Tests that a provisioning file is converted to the records on a card, and that its mistakes are reported."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import ConfigError
from shoal.firmware.provisioning import Wifi, broker_host
from shoal.security.authority import create_authority
from shoal.security.identity import issue
from shoal_host.cards.provisioner import BoardRecords, Provisioner
from shoal_host.cards.settings_file import read_settings

BOARD = '[[board]]\nnode_id = "a"\n'


def records(directory: Path, text: str) -> BoardRecords:
    (directory / "f").write_bytes(text.encode())
    provisioner = Provisioner(read_settings(directory / "f"), directory, directory / "keys")
    return provisioner.new_cards(provisioner.select([], 1))[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('timezone = "UTC"', "did you mean time_zone"),
        ('time_zone = "Europe/Berln"', "did you mean Europe/Berlin"),
        ("cluster = barn", "line 1"),
        ("[wifi]\nhttps = false", "above the first table"),
        ('ssh_keys = ["ssh-ed25519 AAAA"]', "not a public key"),
        ("watchdog_s = 1", "watchdog_s"),
        ("[shoald]\nstorage.comit_rows = 1", "did you mean storage.commit_rows"),
        (BOARD + 'address = "10.0.0.7"', "prefix length"),
        ('mqtt_password = ""', "8 to 64"),
        (BOARD + 'mqtt_password = "two\\nlines of it"', "8 to 64"),
        ("mqtt_password = true", "text in quotes"),
        (BOARD * 2, "the same"),
    ],
)
def test_a_mistake_is_named_and_creates_nothing(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        records(tmp_path, text)
    assert not (tmp_path / "keys").exists()


def test_a_file_from_windows_gives_the_standard_wifi_key(tmp_path: Path) -> None:
    made = records(
        tmp_path, '\ufeffhttps = false\r\n[wifi]\r\nssid = "IEEE"\r\npassword = "password"\r\ncountry = "de"'
    )
    assert made.provisioning.wifi == Wifi(
        "IEEE", "DE", "f42c6fc52df0ebef9ebb4b90b38a5f902e83fe1b135a70e23aed762e9710a12e"
    )
    assert "https-key.pem" not in made.credentials.files


@pytest.mark.parametrize(
    ("board", "password", "host"),
    [
        ("", "for all boards", "a"),
        ('mqtt_password = "for this one"\naddress = "10.0.0.7/8"', "for this one", "10.0.0.7"),
    ],
)
def test_a_broker_is_named_after_its_board(tmp_path: Path, board: str, password: str, host: str) -> None:
    made = records(tmp_path, f'mqtt_password = "for all boards"\n{BOARD}{board}').provisioning
    assert (made.mqtt_password, broker_host(made)) == (password, host)


def test_existing_keys_are_used(tmp_path: Path) -> None:
    issue(create_authority(tmp_path / "ca", "shoal").signing, "a", tmp_path / "tls")
    files = records(tmp_path, BOARD + 'tls_dir = "tls"\nhttps_dir = "tls"').credentials.files
    assert files["key.pem"] == files["https-key.pem"] == (tmp_path / "tls/key.pem").read_text()


KEYS = (
    "cluster",
    "time_zone",
    "seeds",
    "ssh_keys",
    "ntp_servers",
    "dns",
    "wifi.ssid",
    "shoald.listen",
    "board",
)


@pytest.mark.slow
@given(
    st.sampled_from([*KEYS, *(BOARD + key for key in ("address", "hosts", "tls_dir", "join_token_file"))]),
    st.recursive(st.text("a1.:-\0ü ", max_size=6) | st.integers() | st.booleans(), st.lists, max_leaves=3),
)
def test_any_value_is_accepted_or_refused_with_a_reason(key: str, value: object) -> None:
    with TemporaryDirectory() as directory:
        try:
            assert records(Path(directory), f"{key} = {json.dumps(value)}").pieces()
        except ConfigError as error:
            assert str(error)
