"""Files of settings may have choices in any case, and numbers and booleans in quotes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from shoal.config import CONFIGURATION, Key, load
from shoal.errors import ConfigError
from shoal_host.cards.provisioner import Provisioner
from shoal_host.cards.settings_file import read_settings
from shoal_host.mp.settings import load_settings, settings_path


@pytest.mark.parametrize(
    "key", [key for key in CONFIGURATION if isinstance(key.default, int)], ids=lambda key: key.path
)
def test_every_number_and_boolean_may_be_in_quotes(key: Key) -> None:
    assert load({}, {}, f'{key.path} = "{key.default}"') == load({}, {}, None)


def test_choices_may_be_in_any_case() -> None:
    text = """
        mode = "Cluster"
        log_level = "WARNING"
        telemetry_handlers = "NONE"
        discovery.methods = ["mDNS", "Static"]
        [[stores]]
        name = "main"
        mode = "CLUSTER"
        timeout_ms = "7_000"
    """
    assert load({}, {}, text) == load({}, {}, text.lower().replace('"7_000"', "7000"))
    assert load({"log_format": "JSON"}, {"SHOAL_LOG_LEVEL": "Debug"}, None).log_level == "debug"


def test_names_keep_their_case_and_their_digits() -> None:
    config = load({"store": "None"}, {}, 'node_id = "007"')
    assert (config.stores[0].name, config.node_id) == ("None", "007")


@pytest.mark.parametrize("value", ['"0"', '"1.5"', '"5,000"', '"0.5ms"', '"2d"', '"5k"', '""', '"true"'])
def test_quotes_do_not_make_a_wrong_number_right(value: str) -> None:
    with pytest.raises(ConfigError, match="timeout_ms: write a whole number"):
        load({}, {}, f"timeout_ms = {value}")


def test_a_card_gets_the_standard_forms(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("""
        https = "False"
        watchdog_s = "2m"
        reading_interval_s = "2500ms"
        time_zone = "europe/berlin"
        mqtt_password = "12345678"
        [shoald]
        mode = "Cluster"
        http.page = "FALSE"
        backup_every = "1h30m"
        storage.cache_bytes = "4MiB"
        discovery.methods = ["MDNS"]
        [[board]]
        node_id = "a"
        shoald.timeout_ms = "7000"
    """)
    provisioner = Provisioner(read_settings(tmp_path / "f"), tmp_path, tmp_path / "keys")
    card = provisioner.new_cards(provisioner.select([], 1))[0].provisioning
    assert (card.watchdog_s, card.reading_interval_s) == (120, 2.5)
    assert (card.time_zone, card.mqtt_password) == ("Europe/Berlin", "12345678")
    wanted = {"mode": "cluster", "http.page": False, "discovery.methods": ["mdns"], "timeout_ms": 7000}
    wanted |= {"backup_every": "5400.0s", "storage.cache_bytes": 4 * 2**20}
    assert {name: card.shoald[name] for name in wanted} == wanted


@pytest.mark.parametrize(("discovery", "wanted"), [("False", False), ({"port": "4000"}, {"port": 4000})])
def test_a_microcontroller_gets_the_standard_forms(tmp_path: Path, discovery: object, wanted: object) -> None:
    fixed = {"name": "a", "key": "1" * 64, "key_id": "1", "urls": [], "target": "t", "ota_keys": []}
    typed = {
        "wifi": {"ssid": "true", "password": "12345678", "country": "de", "wpa3": "TRUE"},
        "log": {"segments": "4", "full": "Refuse"},
        "boot": {"send_within_s": "15", "retry_s": "1.5m"},
        "discovery": discovery,
    }
    settings_path(tmp_path, "a").parent.mkdir(parents=True)
    settings_path(tmp_path, "a").write_text(json.dumps(fixed | typed))
    assert json.loads(load_settings(tmp_path, "a").for_device(None)) == fixed | {
        "wifi": {"ssid": "true", "password": "12345678", "country": "DE", "wpa3": True},
        "log": {"segments": 4, "full": "refuse"},
        "boot": {"send_within_s": 15, "retry_s": 90},
        "discovery": wanted,
    }
