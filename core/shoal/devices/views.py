"""The data about devices and releases that administrators receive."""

from __future__ import annotations

import msgspec


class DeviceLog(msgspec.Struct, frozen=True):
    """A log of a microcontroller, and the number of its last stored record."""

    log: str
    hwm: int


class RegisteredDevice(msgspec.Struct, frozen=True):
    """A microcontroller, with its latest log first. `has_key` is false after a restore, until it is registered again.

    `version`, `last_seen`, `address` and `last_error` are what the responding node has seen since it started.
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
