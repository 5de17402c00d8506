"""The records that `shoal provision` writes to an SD card, and that a board reads when it starts.

Unknown fields are ignored, because the records outlive firmware updates and may be read by an older release.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from shoal.security.tokens import Token

HostName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?\Z")]
ConfigToken = Annotated[str, Meta(pattern=r"^[A-Za-z0-9:][A-Za-z0-9_.:/+-]{0,252}\Z")]
"""A name or an address that is safe in configuration files and on command lines."""
SettingName = Annotated[str, Meta(pattern=r"^[a-z0-9_]+(\.[a-z0-9_]+)?\Z")]

MQTT_USER: Final = "shoal"
MQTT_PORT: Final = 1883

# Do not add file names here. An older release refuses the whole `Credentials` record if it contains an unknown name.
KeyFile = Literal[
    "ca.pem",
    "cert.pem",
    "key.pem",
    "https-ca.pem",
    "https-cert.pem",
    "https-key.pem",
    "discovery-secret",
    "join-token",
]


class Wifi(msgspec.Struct, frozen=True):
    """A wireless network. `psk` is the WPA2 key that is derived from the password; None for an open network."""

    ssid: Annotated[str, Meta(min_length=1, max_length=32)]
    country: Annotated[str, Meta(pattern=r"^[A-Z]{2}\Z")]
    psk: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")] | None = None


class StaticAddress(msgspec.Struct, frozen=True):
    """A static address, such as 192.168.1.7/24, that an interface uses instead of DHCP."""

    interface: ConfigToken
    address: ConfigToken
    gateway: ConfigToken | None = None
    dns: tuple[ConfigToken, ...] = ()


class Provisioning(msgspec.Struct, frozen=True):
    """The board's settings, which stay permanently in the `provisioning` block of its SD card.

    `shoald` holds the node's settings by dotted name, such as `http.tls`. `watchdog_s` is how long the node may hang
    before the board is reset. If `mqtt_password` is set, the board runs an MQTT broker.

    `new_owner` is the id of the admin token from `--new-credentials`. The board revokes all other tokens, once for each
    id. It is not in `Credentials`, which an earlier release erases, so it still takes effect after an update.
    """

    node_id: HostName
    time_zone: ConfigToken = "UTC"
    ntp_servers: tuple[ConfigToken, ...] = ()
    ssh_keys: tuple[str, ...] = ()
    wifi: Wifi | None = None
    static: StaticAddress | None = None
    watchdog_s: Annotated[int, Meta(ge=10, le=3600)] = 120
    reading_interval_s: Annotated[float, Meta(ge=0.1, le=86_400)] = 1.0
    shoald: dict[SettingName, bool | int | str | list[str]] = {}
    mqtt_password: Annotated[str, Meta(min_length=1)] | None = None
    new_owner: str | msgspec.UnsetType = msgspec.UNSET


class Credentials(msgspec.Struct, frozen=True):
    """The `credentials` block on the SD card, which holds key files and access tokens.

    The board copies the contents to its data partition, then erases the block. Otherwise every boot would bring back
    revoked tokens and replaced keys.
    """

    files: dict[KeyFile, str] = {}
    tokens: tuple[Token, ...] = ()
    backup_key: str | msgspec.UnsetType = msgspec.UNSET


def broker_host(provisioning: Provisioning) -> str:
    """Return the address or host name of the board's MQTT broker.

    This is never localhost, because the MQTT input that connects to the broker may run on another board.
    """
    return provisioning.static.address.partition("/")[0] if provisioning.static else provisioning.node_id


def broker_input_name(provisioning: Provisioning) -> str:
    """Return the name of the input connector for the board's MQTT broker, truncated to 64 characters."""
    return f"mqtt-{provisioning.node_id}"[:64]


def store_settings(
    provisioning: Provisioning, data_dir: Path, keys_dir: Path, key_files: Collection[str]
) -> dict[str, Any]:
    """Return all `shoald` settings by their dotted names. `key_files` names the files that exist in `keys_dir`."""
    paths = {"https-cert.pem": "http.tls_cert", "https-key.pem": "http.tls_key"}
    settings: dict[str, Any] = {"listen": "0.0.0.0:4589"}
    if provisioning.shoald.get("mode") == "cluster":
        settings["tls_dir"] = str(keys_dir)
        paths |= {"discovery-secret": "discovery.secret_file", "join-token": "join_token_file"}
    settings |= {name: str(keys_dir / file) for file, name in paths.items() if file in key_files}
    return settings | provisioning.shoald | {"node_id": provisioning.node_id, "data_dir": str(data_dir)}
