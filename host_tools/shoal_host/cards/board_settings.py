"""Validates and converts one board's settings in a provisioning file. Any function may raise ConfigError."""

from __future__ import annotations

import hashlib
import re
import ssl
import zoneinfo
from ipaddress import IPv4Address, IPv4Interface, ip_address
from pathlib import Path
from typing import Any, Final

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_ssh_public_key

from shoal.cluster.enrolment.join_tokens import read_token
from shoal.config import standard_form
from shoal.errors import ConfigError
from shoal.firmware.provisioning import HostName, KeyFile, Provisioning, StaticAddress, Wifi
from shoal.security.certificates import general_name, hosts_of
from shoal.security.identity import load_identity
from shoal_host.cards.settings_file import (
    BoardTable,
    SettingsFile,
    WifiTable,
    as_config_error,
    read_small_file,
    suggestion,
)
from shoal_host.cards.sudo import expand_home

_IDENTITY_FILES: Final[tuple[KeyFile, ...]] = ("ca.pem", "cert.pem", "key.pem")
HTTPS_FILES: Final[tuple[KeyFile, ...]] = ("https-ca.pem", "https-cert.pem", "https-key.pem")
_RESERVED: Final = {
    "node_id",
    "cluster_id",
    "data_dir",
    "backup_key_file",
    "tls_dir",
    "join_token_file",
    "http.tls",
    "http.tls_cert",
    "http.tls_key",
    "discovery.secret_file",
}
_SSID_BYTES_MAX: Final = 32


def system_settings(file: SettingsFile, board: BoardTable, base: Path) -> Provisioning:
    """Build a board's `Provisioning` record, without the shoald settings. File names are relative to `base`."""
    try:
        msgspec.convert(board.node_id, HostName)
    except msgspec.ValidationError as error:
        raise ConfigError(
            "node_id", f"{board.node_id!r} is not a host name: use up to 63 letters, digits and hyphens"
        ) from error
    time_zone = _time_zone(file.time_zone)
    for key, hosts in (("hosts", board.hosts), ("ntp_servers", file.ntp_servers)):
        with as_config_error(key):
            for host in hosts:
                # Both calls only validate. A host of digits and dots must be a valid address, and cannot pass as a
                # name.
                (ip_address if host.replace(".", "").isdecimal() else general_name)(host)
    numbers: dict[str, Any] = {"watchdog_s": file.watchdog_s, "reading_interval_s": file.reading_interval_s}
    return Provisioning(
        board.node_id,
        time_zone,
        file.ntp_servers,
        tuple(key for entry in file.ssh_keys for key in _ssh_keys(entry, base)),
        None if file.wifi is None else _wifi(file.wifi),
        _static(file, board),
        mqtt_password=_mqtt_password(
            file.mqtt_password if board.mqtt_password is None else board.mqtt_password
        ),
        **{name: value for name, value in numbers.items() if value is not None},
    )


def _time_zone(name: str) -> str:
    """Return the name as the board's files spell it."""
    if name.upper() == "UTC":
        return "UTC"
    zones = {zone.lower(): zone for zone in zoneinfo.available_timezones() - {"localtime"}}
    if not zones:  # Windows has no time zone database
        raise ConfigError("time_zone", "this computer has no list of time zones: run `pip install tzdata`")
    if name.lower() not in zones:
        advice = suggestion(name, zones.values(), "write a name such as Europe/Berlin")
        raise ConfigError("time_zone", f"{name!r} is not known, {advice}")
    return zones[name.lower()]


def given_store_settings(file: SettingsFile, board: BoardTable) -> dict[str, Any]:
    """Return the shoald settings that the provisioning file gives for `board`, keyed by their dotted names."""
    flat: dict[str, Any] = {"seeds": list(file.seeds)} if file.seeds else {}
    for name, value in (*file.shoald.items(), *board.shoald.items()):
        flat |= (
            {f"{name}.{key}": each for key, each in value.items()}
            if isinstance(value, dict)
            else {name: value}
        )
    if reserved := _RESERVED.intersection(flat):
        raise ConfigError(
            f"shoald.{min(reserved)}",
            "remove it from the file, because provisioning sets this value automatically",
        )
    # The card may have an earlier release, which reads only the standard forms.
    return {name: standard_form(name, value) for name, value in flat.items()}


def given_files(board: BoardTable, cluster_id: str, base: Path) -> dict[KeyFile, str]:
    """Read and validate the key files and the join token that the board's settings refer to."""
    files: dict[KeyFile, str] = {}
    if board.join_token_file is not None:
        if board.tls_dir is not None:
            raise ConfigError(
                "join_token_file", "tls_dir already provides keys: keep one of tls_dir and join_token_file"
            )
        files["join-token"] = read_small_file(base / expand_home(board.join_token_file)).strip()
        read_token(files["join-token"])
    if board.tls_dir is not None:
        directory = base / expand_home(board.tls_dir)
        identity = load_identity(directory)
        if (identity.cluster_id, identity.node_id) != (cluster_id, board.node_id):
            raise ConfigError(
                "tls_dir",
                "these keys are for another cluster or node; to use them, set "
                f'cluster = "{identity.cluster_id}" and node_id = "{identity.node_id}"',
            )
        files |= {name: read_small_file(directory / name) for name in _IDENTITY_FILES}
    if board.https_dir is not None:
        directory = base / expand_home(board.https_dir)
        files |= {name: read_small_file(directory / name.removeprefix("https-")) for name in HTTPS_FILES}
        try:
            context = ssl.create_default_context(cafile=directory / "ca.pem")
            context.load_cert_chain(directory / "cert.pem", directory / "key.pem", password="")
        except ssl.SSLError as error:
            raise ConfigError(
                "https_dir",
                "ca.pem and cert.pem must contain certificates, and key.pem the unencrypted key of cert.pem",
            ) from error
        with as_config_error("https_dir"):
            names = hosts_of(files["https-cert.pem"].encode())
        if "127.0.0.1" not in names:
            raise ConfigError(
                "https_dir", "cert.pem must also name 127.0.0.1, where the board's own programs connect"
            )
    return files


def _ssh_keys(entry: str, base: Path) -> list[str]:
    """Return the SSH public keys for `entry`, which is either a key or the name of a file of keys."""
    is_key = re.match(r"(ssh|ecdsa|sk)-\S+\s|\s*-----", entry)
    text = entry if is_key else read_small_file(base / expand_home(entry))
    if "PRIVATE KEY" in text:
        raise ConfigError(
            "ssh_keys", "this is a private key: use the public key, whose file name ends in .pub"
        )
    keys = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]
    try:
        # The empty text fails to load, so a file without any key is refused too.
        for key in keys or [""]:
            load_ssh_public_key(key.encode())
    except (ValueError, UnsupportedAlgorithm, NotImplementedError) as error:
        raise ConfigError(
            "ssh_keys", f"{entry[:40]!r} is not a public key: copy the whole line of a .pub file"
        ) from error
    return keys


def _wifi(wifi: WifiTable) -> Wifi:
    if not 0 < len(wifi.ssid.encode()) <= _SSID_BYTES_MAX:
        raise ConfigError("wifi.ssid", f"a network name must be 1 to {_SSID_BYTES_MAX} bytes long")
    # The code of the United Kingdom is GB.
    if not re.fullmatch(r"[A-Za-z]{2}", wifi.country) or wifi.country.upper() == "UK":
        raise ConfigError("wifi.country", "write a two-letter country code (ISO 3166), such as DE, GB or US")
    # 64 hexadecimal digits are the pre-shared key itself, and an empty password means an open network.
    if re.fullmatch(r"[0-9a-fA-F]{64}|", wifi.password):
        return Wifi(wifi.ssid, wifi.country.upper(), wifi.password.lower() or None)
    if not re.fullmatch(rb".{8,63}", wifi.password.encode()):
        raise ConfigError("wifi.password", 'write 8 to 63 characters, or "" for an open network')
    # Derive the pre-shared key from the passphrase, as WPA2 specifies.
    key = hashlib.pbkdf2_hmac("sha1", wifi.password.encode(), wifi.ssid.encode(), 4096, 32)
    return Wifi(wifi.ssid, wifi.country.upper(), key.hex())


def _mqtt_password(password: str | None) -> str | None:
    if password is not None and not re.fullmatch(r"[!-~][ -~]{6,62}[!-~]", password):
        raise ConfigError(
            "mqtt_password",
            "write 8 to 64 ASCII characters with no space at either end, or remove the line to run no MQTT broker",
        )
    return password


def _static(file: SettingsFile, board: BoardTable) -> StaticAddress | None:
    if board.address is None:
        if board.interface or ((file.gateway or file.dns) and not any(each.address for each in file.board)):
            raise ConfigError(
                "address", "`gateway`, `dns` and `interface` need a static `address` below [[board]]"
            )
        return None
    with as_config_error("address"):
        address = IPv4Interface(board.address)
        if address.ip in {address.network.network_address, address.network.broadcast_address}:
            raise ValueError("write the board's address with its prefix length, such as 192.168.1.7/24")
    with as_config_error("gateway"):
        if file.gateway is not None and IPv4Address(file.gateway) not in address.network:
            raise ValueError(f"write an address in the board's network, {address.network}")
    with as_config_error("dns"):
        servers = tuple(str(ip_address(server)) for server in file.dns or filter(None, [file.gateway]))
    return StaticAddress(
        board.interface or ("wlan0" if file.wifi else "eth0"), str(address), file.gateway, servers
    )
