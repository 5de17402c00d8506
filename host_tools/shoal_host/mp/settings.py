"""Reads and writes the local copy of each device's settings file, dev.json."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec.structs import replace

from shoal.config.converters import setting_number
from shoal.config.spelling import convert_settings
from shoal.features.devices.wire import rotated_key
from shoal.system.durable import move_durably, write_durably
from shoal.system.text_files import read_text
from shoal_host.terminal.exits import NOT_FOUND, USAGE, Failure

SETTINGS_FILE: Final = "dev.json"

Key = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}$")]


class Wifi(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The credentials of a Wi-Fi network. An open network has an empty password."""

    ssid: str
    password: str
    country: Annotated[str, msgspec.Meta(pattern=r"^[A-Z]{2}\Z")] | None = None
    """The two-letter country code, which determines the Wi-Fi channels that a Pico W may use."""
    wpa3: bool = False
    """Whether a Pico W may join the network with WPA3 as well as with WPA2."""


class LogSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The arguments of `shoal_mp.log.Log`, validated here because invalid values keep a device from starting."""

    segment_bytes: Annotated[int, msgspec.Meta(gt=0, le=4096)] | msgspec.UnsetType = msgspec.UNSET
    segments: Annotated[int, msgspec.Meta(ge=2)] | msgspec.UnsetType = msgspec.UNSET
    full: Literal["drop_oldest", "refuse"] | msgspec.UnsetType = msgspec.UNSET


class HostNotes(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Settings that are kept only on this machine, for provisioning the device again."""

    streams: tuple[str, ...] = ()
    chosen_urls: tuple[str, ...] = ()
    """The addresses that were given with --device-url."""
    former_keys: tuple[Key, ...] = ()
    salt: str | None = None
    """The salt with which the current key was derived from `former_keys[-1]`."""


class Settings(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The content of dev.json."""

    name: str
    key: Key
    key_id: str
    """A random id for the device's key. It stays the same when the key is rotated, and changes after a revocation."""
    urls: tuple[str, ...]
    target: str
    """The group of devices whose releases this one installs."""
    ota_keys: tuple[Key, ...]
    """The public keys with which a release may be signed."""
    wifi: Wifi | None = None
    ca: str | None = None
    """The certificate of the authority for HTTPS, as DER in Base64."""
    discovery: dict[str, Any] | bool | None = None
    """The options for finding nodes on the network. None means the defaults, and False turns discovery off."""
    log: LogSettings | None = None
    boot: dict[str, float] | None = None
    cbor: bool = False
    timeout_s: float | None = None
    host: HostNotes = HostNotes()

    def __post_init__(self) -> None:
        if self.discovery is True:
            raise ValueError(
                "`discovery` cannot be true: discovery is on by default, so leave the setting out"
            )

    def rotated(self, key: str, salt: str) -> Settings:
        """Return the settings with a new key derived from `key` and `salt`. `key` is added to `former_keys`."""
        new_key = rotated_key(bytes.fromhex(key), bytes.fromhex(salt)).hex()
        older = [each for each in (*self.host.former_keys, self.key) if each not in {key, new_key}]
        return replace(self, key=new_key, host=replace(self.host, former_keys=(*older, key), salt=salt))

    def for_device(self, present: Identity | None) -> bytes:
        """Return the dev.json to write to a device. `present` is the identity that the device has now.

        The device's key may have been rotated without this machine's knowledge. If so, the result keeps the device's
        newer key.
        """
        key = self.key
        if present and present.key_id == self.key_id and present.key not in self.host.former_keys:
            key = present.key
        fields = msgspec.to_builtins(replace(self, key=key))
        fields.pop("host", None)
        return msgspec.json.encode(fields)


class Identity(msgspec.Struct, frozen=True):
    """The identity of a device, according to its own dev.json."""

    name: str
    key: Key
    key_id: str = ""


def settings_path(directory: Path, name: str) -> Path:
    """Return the path of a device's local settings file."""
    return directory / "devices" / name / SETTINGS_FILE


def device_names(directory: Path) -> list[str]:
    """Return the names of the devices that have settings in `directory`."""
    return sorted(path.parent.name for path in directory.glob(f"devices/*/{SETTINGS_FILE}"))


def load_settings(directory: Path, name: str) -> Settings:
    """Read a device's settings. Raises Failure if the file is missing or invalid."""
    path = settings_path(directory, name)
    if not path.exists():
        raise Failure(
            f"{directory} has no device {name}: run `shoal mp provision {name}`, or pass another --mp-dir",
            NOT_FOUND,
        )
    try:
        settings = _decode(read_text(path.read_bytes()))
    except (ValueError, msgspec.DecodeError) as error:
        raise Failure(
            f"{path} is not valid ({error}): correct it, or restore it from your backup", USAGE
        ) from error
    if settings.name != name:
        raise Failure(
            f"{path} belongs to {settings.name}: remove it, and provision each device separately", USAGE
        )
    return settings


def _decode(text: str) -> Settings:
    values = msgspec.json.decode(text, type=dict[str, Any])
    if isinstance(wifi := values.get("wifi"), dict) and isinstance(wifi.get("country"), str):
        wifi["country"] = wifi["country"].upper()
    if isinstance(discovery := values.get("discovery"), dict):
        values["discovery"] = {key: setting_number(key, value) for key, value in discovery.items()}
    return convert_settings(values, Settings)


def save_settings(directory: Path, settings: Settings) -> None:
    """Write a device's settings file durably. The file is readable only by its owner, and ignored by git."""
    write_durably(directory / "devices" / ".gitignore", b"*\n", mode=0o644)
    write_durably(
        settings_path(directory, settings.name), msgspec.json.format(msgspec.json.encode(settings)) + b"\n"
    )


def retire_settings(directory: Path, name: str) -> None:
    """Rename a device's settings file, if it exists, so that the revoked key is never registered again."""
    path = settings_path(directory, name)
    if path.exists():
        move_durably(path, path.with_name("revoked.json"))
