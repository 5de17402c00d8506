"""Tests that a board applies the settings on its SD card, and sets its clock if the time was lost."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.config import load
from shoal.firmware.blocks import encode_record
from shoal.firmware.provisioning import Credentials, Provisioning, StaticAddress, Wifi
from shoal.security.tokens import TokenFile, find, make_token
from shoal_device.init.clock_floor import save_time, starting_time
from shoal_device.init.network import addresses, network_services, write_network_files
from shoal_device.init.problems import Problems
from shoal_device.init.programs import Programs
from shoal_device.init.settings import ProgramTokens, configure_store, move_credentials
from tests.support.fixtures.firmware import LAYOUT, MemoryCard, board_paths

BLOCK = LAYOUT.blocks["credentials"]


def test_credentials_are_imported_once(tmp_path: Path) -> None:
    paths, card, (_, token) = board_paths(tmp_path), MemoryCard(), make_token("admin")
    # Import twice, as happens if the power fails before the credentials are erased from the card.
    for _ in range(2):
        card.write(BLOCK.offset, encode_record(Credentials({"join-token": "once"}, (token,)), BLOCK))
        move_credentials(card, LAYOUT, paths)
    assert TokenFile(paths.store).tokens() == (token,)
    assert (paths.keys / "join-token").stat().st_mode & 0o077 == 0
    assert card.read(BLOCK.offset, BLOCK.size) == bytes(BLOCK.size)
    TokenFile(paths.store).remove(token.id)
    (paths.keys / "join-token").unlink()
    move_credentials(card, LAYOUT, paths)
    assert (TokenFile(paths.store).tokens(), list(paths.keys.iterdir())) == ((), [])


def test_credentials_stay_on_the_card_while_they_cannot_be_stored(tmp_path: Path) -> None:
    paths, card, record = (
        board_paths(tmp_path),
        MemoryCard(),
        encode_record(Credentials({"key.pem": "k"}), BLOCK),
    )
    card.write(BLOCK.offset, record)
    (paths.keys / "key.pem").mkdir()
    with pytest.raises(IsADirectoryError):
        move_credentials(card, LAYOUT, paths)
    assert card.read(BLOCK.offset, BLOCK.size) == record


def test_shoald_accepts_the_configuration(tmp_path: Path) -> None:
    paths = board_paths(tmp_path / 'Küche "1"')
    for name in ("discovery-secret", "https-cert.pem", "https-key.pem"):
        (paths.keys / name).touch()
    shoald = {"mode": "cluster", "seeds": ["a:4590"], "limits.depth": 9, "data_dir": "/tmp"}
    client = configure_store(paths, Provisioning("barn-1", shoald=shoald))
    config = load({}, {}, paths.store_config.read_text("utf-8"))
    assert (config.node_id, config.seeds, config.limits.depth) == ("barn-1", ("a:4590",), 9)
    assert config.data_dir == paths.store, "events must never be stored in memory"
    assert client == {
        "SHOAL_URL": "https://127.0.0.1:4589",
        "SHOAL_CA_FILE": str(paths.keys / "https-ca.pem"),
    }


def test_a_program_keeps_its_token_until_that_is_revoked(tmp_path: Path) -> None:
    paths = board_paths(tmp_path)
    first, file = ProgramTokens(paths, "a").of("app", "append"), TokenFile(paths.store)
    assert ProgramTokens(paths, "a").of("app", "append") == first
    file.remove(file.tokens()[0].id)
    second = ProgramTokens(paths, "a").of("app", "append")
    assert find(file.tokens(), first) is None
    assert find(file.tokens(), second).role == "append"


def test_wifi_and_ssh_run_only_if_they_were_provisioned(tmp_path: Path) -> None:
    paths = board_paths(tmp_path)
    for name in ("eth0/device", "wlan0/device", "lo"):
        (tmp_path / "sys/class/net" / name).mkdir(parents=True)
    assert set(network_services(paths, Provisioning("a"))) == {"time", "network-eth0"}
    wifi, static = Wifi('"\n}', "DE", "0" * 64), StaticAddress("eth0", "192.0.2.7/24")
    settings = Provisioning("a", ssh_keys=("key",), wifi=wifi, static=static)
    services = network_services(paths, settings)
    assert set(services) == {"time", "ssh", "network-eth0", "network-wlan0", "wifi-wlan0"}
    assert [services[f"network-{name}"].env.get("address") for name in ("eth0", "wlan0")] == [
        "192.0.2.7/24",
        None,
    ]
    write_network_files(paths, settings)
    assert "\nssid=220a7d\n" in (paths.run / "wifi.conf").read_text()
    assert (paths.run / "wifi.conf").stat().st_mode & 0o077 == 0


def test_a_link_that_comes_back_restarts_the_dhcp_client(tmp_path: Path) -> None:
    paths, services = board_paths(tmp_path), []
    (tmp_path / "sys/class/net/eth0/device").mkdir(parents=True)
    for count in "112":
        (tmp_path / "sys/class/net/eth0/carrier_up_count").write_text(count)
        services.append(network_services(paths, Provisioning("a"))["network-eth0"])
    assert services[0] == services[1] != services[2]


def test_lgpio_gets_a_directory_that_the_program_may_write(tmp_path: Path) -> None:
    paths = board_paths(tmp_path)
    paths.current_app.mkdir()
    app = Programs(paths, Provisioning("a"), {}, Problems(print)).services()["app"]
    assert app.env["LG_WD"] == app.env["HOME"] == str(paths.app_data)


def test_only_a_clock_that_is_older_than_the_image_is_set(tmp_path: Path) -> None:
    file = tmp_path / "time"
    assert starting_time(5, 1000, file) == 1000
    save_time(3000.5, file)
    assert starting_time(5, 1000, file) == 3000
    assert starting_time(2000, 1000, file) is None
    for damaged in (b"\xff\0", b"9" * 30):
        file.write_bytes(damaged)
        assert starting_time(5, 1000, file) == 1000


@pytest.mark.parametrize(("state", "expected"), [("up", ["127.0.0.1"]), ("down", []), ("dormant", [])])
def test_an_address_counts_only_with_a_connection(tmp_path: Path, state: str, expected: list[str]) -> None:
    (tmp_path / "sys/class/net/lo/device").mkdir(parents=True)
    (tmp_path / "sys/class/net/lo/operstate").write_text(f"{state}\n")
    assert addresses(board_paths(tmp_path)) == expected
