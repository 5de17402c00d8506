"""The response types of the admin API for microcontrollers and their software releases."""

from __future__ import annotations

import msgspec


class DeviceLog(msgspec.Struct, frozen=True):
    """A log of a microcontroller. `hwm` is the sequence number of the log's last stored record."""

    log: str
    hwm: int


class RegisteredDevice(msgspec.Struct, frozen=True):
    """A registered microcontroller. `logs` lists its most recently active log first.

    `has_key` is false after a restore, until the device is registered again. `version`, `last_seen` and `address`
    reflect only the requests that the responding node has seen since it started. `last_error` has the problem of the
    last such request, and then the latest stored failure of each kind, such as a crash, with its reason and time.
    """

    name: str
    target: str
    streams: tuple[str, ...]
    has_key: bool
    rotating: bool
    version: int | None
    last_seen: str | None
    address: str | None
    last_error: str | None
    logs: list[DeviceLog]


class RegisteredDevices(msgspec.Struct, frozen=True, omit_defaults=True):
    """All microcontrollers, sorted by name. If the stored registry is damaged, `problem` says how to repair it."""

    devices: list[RegisteredDevice]
    problem: str | None = None


class KeyRotation(msgspec.Struct, frozen=True):
    """The current key of a microcontroller, and the salt from which its next key is derived, both in hex."""

    key: str
    salt: str


class OfferedRelease(msgspec.Struct, frozen=True):
    """The version of the application that is offered to the microcontrollers of a target."""

    target: str
    version: int
