"""The registered devices and their keys. The keys are in the secret part of the registry, which backups exclude."""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from collections.abc import Callable, Mapping
from typing import Annotated, Final, NamedTuple, TypeVar

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.features.devices import wire
from shoal.model.encoding.names import DEVICE_REGISTRY
from shoal.store.local import LocalStore

DEVICES_MAX: Final = 1_000
SALT_BYTES: Final = 16

_NO_KEY: Final = bytes(32)
_Pattern = Annotated[str, Meta(min_length=1, max_length=128)]
_ENTRY: Final = re.compile(rb'"([A-Za-z0-9_.-]+)":')
"""Matches a device name used as a key in the stored JSON.

It cannot match inside a string value, because quotes are escaped there.
"""

T = TypeVar("T")
_log = logging.getLogger("shoal.devices")


class DeviceRegistration(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The registration of a microcontroller. `key` and `salt` are in hex. `salt` is given only during a key rotation.

    `target` is the kind of device, and selects which software releases it is offered. The device may write to the
    stream `device-NAME`, and to streams that match a pattern in `streams`.
    """

    key: Annotated[str, Meta(pattern="^[0-9a-fA-F]{64}$")]
    salt: Annotated[str, Meta(pattern="^([0-9a-fA-F]{2}){8,32}$")] | None = None
    target: Annotated[str, Meta(pattern=wire.NAME_PATTERN)] = "default"
    streams: Annotated[tuple[_Pattern, ...], Meta(max_length=8)] = ()


class Keys(msgspec.Struct, frozen=True, array_like=True):
    """The key of a device. During a rotation, `salt` is the salt from which the next key is derived."""

    key: bytes
    salt: bytes = b""

    @property
    def accepted(self) -> tuple[bytes, ...]:
        """The keys that the device may use."""
        return (self.key, wire.rotated_key(self.key, self.salt)) if self.salt else (self.key,)


class Device(msgspec.Struct, frozen=True, array_like=True):
    """A registered device. `keys` is None after a restore, because backups contain no keys."""

    target: str
    streams: tuple[str, ...]
    keys: Keys | None = None


_decode_device: Final = msgspec.json.Decoder(Device).decode
_decode_keys: Final[Callable[[bytes], Keys | None]] = msgspec.json.Decoder(Keys | None).decode


class Registered(NamedTuple):
    """The decoded registry.

    `damaged` names the devices whose entries are corrupt; these devices have no key. `whole` is true if no part of the
    registry is damaged.
    """

    devices: Mapping[str, Device]
    damaged: frozenset[str]
    whole: bool

    @property
    def problem(self) -> str | None:
        """A message that says what is damaged and how to repair it, or None if the registry is intact."""
        if self.whole:
            return None
        names = f" (entries of {', '.join(sorted(self.damaged))})" if self.damaged else ""
        return (
            f"the device registry is damaged{names}: run `shoal verify` to check for other damage, then register "
            "the devices again with `shoal mp provision --all`"
        )


def signing_key(device: Device | None, signed: wire.Signed) -> bytes | None:
    """Return the key with which `device` signed the message, or None if none of its keys matches the MAC."""
    if device is None or device.keys is None:
        # Compute a MAC anyway, so that rejecting an unknown name takes about as long as rejecting a wrong key.
        signed.is_by(_NO_KEY)
        return None
    return next(filter(signed.is_by, device.keys.accepted), None)


class Registry:
    """The device registry, readable on any node. Methods raise Unavailable, or NotFound if the store is missing."""

    def __init__(self, store: Callable[[], LocalStore]) -> None:
        self._store = store
        self._lock = asyncio.Lock()
        self.on_change: Callable[[], None] = lambda: None
        """Called after each change that was made through this node."""

    async def load(self) -> Registered:
        """Load the devices, together with a description of any damage to the registry."""
        return (await self._store().documents.load(DEVICE_REGISTRY, _decode)).value

    async def all(self) -> Mapping[str, Device]:
        """The devices by name."""
        return (await self.load()).devices

    async def get(self, name: str) -> Device:
        """Return the device `name`. Raises NotFound."""
        return _require_device(await self.all(), name)

    async def register(self, name: str, wanted: DeviceRegistration) -> None:
        """Add a device, or change its target and streams. Raises AlreadyExists, InvalidRequest."""

        def change(devices: dict[str, Device]) -> None:
            keys = Keys(bytes.fromhex(wanted.key), bytes.fromhex(wanted.salt or ""))
            if name not in devices and len(devices) >= DEVICES_MAX:
                raise InvalidRequest(f"at most {DEVICES_MAX} devices can be registered: revoke one first")
            known = devices[name].keys if name in devices else None
            # If just this key is stored, with no rotation in progress, the caller's `keys` are taken, salt included.
            if known is not None and known != Keys(keys.key):
                if set(known.accepted).isdisjoint(keys.accepted):
                    raise AlreadyExists(
                        f"device {name!r} exists with another key: choose another name, or revoke the device"
                    )
                # Keep the stored keys, because the caller does not know the state of a key rotation.
                keys = known
            devices[name] = Device(wanted.target, wanted.streams, keys)

        await self._change(change)

    async def revoke(self, name: str) -> None:
        """Remove a device. This works even if the disk is full. Raises NotFound.

        The store still remembers how far it has received each of the device's logs.
        """

        def change(devices: dict[str, Device]) -> None:
            _require_device(devices, name)
            del devices[name]

        await self._change(change, urgent=True)

    async def begin_rotation(self, name: str) -> Keys:
        """Ask a device to change its key, unless a rotation is in progress. Raises NotFound."""

        def change(devices: dict[str, Device]) -> Keys:
            device = _require_device(devices, name)
            if device.keys is None:
                raise NotFound(
                    f"the node has no key for this device: restore it with `shoal mp provision {name}`"
                )
            keys = Keys(device.keys.key, device.keys.salt or secrets.token_bytes(SALT_BYTES))
            devices[name] = replace(device, keys=keys)
            return keys

        return await self._change(change)

    async def end_rotation(self, name: str, keys: Keys) -> None:
        """Finish a key rotation: drop the device's old key. Does nothing if its stored keys differ from `keys`."""

        def change(devices: dict[str, Device]) -> None:
            if name in devices and devices[name].keys == keys:
                devices[name] = replace(devices[name], keys=Keys(keys.accepted[-1]))

        await self._change(change)

    async def _change(self, change: Callable[[dict[str, Device]], T], *, urgent: bool = False) -> T:
        """Let `change` edit a copy of the devices, and save the copy if it differs."""
        documents = self._store().documents

        async def attempt() -> T:
            before = await documents.load(DEVICE_REGISTRY, _decode)
            result = change(devices := dict(before.value.devices))
            if devices != before.value.devices or not before.value.whole:
                await documents.save(before, *_encode(devices), urgent=urgent)
            self.on_change()
            return result

        async with self._lock:
            return await documents.update(attempt)


def _require_device(devices: Mapping[str, Device], name: str) -> Device:
    if name not in devices:
        raise NotFound(f"no device is registered as {name!r}")
    return devices[name]


def _encode(devices: Mapping[str, Device]) -> tuple[bytes, bytes]:
    public = {name: (device.target, device.streams) for name, device in devices.items()}
    keys = {name: device.keys for name, device in devices.items()}
    return msgspec.json.encode(public), msgspec.json.encode(keys)


def _decode(public: bytes | None, secret: bytes | None) -> Registered:
    """Decode each entry of the device registry separately, so that a damaged entry affects no other device."""
    devices, devices_whole = _entries(public, _decode_device)
    keys, keys_whole = _entries(secret, _decode_keys)
    found: dict[str, Device] = {}
    damaged: set[str] = set()
    for name in devices | keys:
        device = devices.get(name, UNSET)
        key = keys.get(name, None if keys_whole else UNSET)
        if device is UNSET or key is UNSET:
            damaged.add(name)
        # If a device's permissions are unreadable, drop its key so that it cannot write anything.
        found[name] = Device("default", ()) if device is UNSET else replace(device, keys=key or None)
    registered = Registered(found, frozenset(damaged), devices_whole and keys_whole and not damaged)
    if registered.problem is not None:
        _log.error("%s", registered.problem)
    return registered


def _entries(content: bytes | None, decode: Callable[[bytes], T]) -> tuple[dict[str, T | UnsetType], bool]:
    """Decode the entries of a JSON object, and return them with a flag that is true if the object is intact.

    An entry whose value cannot be decoded gets the value UNSET.
    """
    try:
        parts = msgspec.json.decode(content or b"{}", type=dict[str, msgspec.Raw])
        raw = {name: bytes(part) for name, part in parts.items()}
        whole = True
    except (ValueError, RecursionError):
        # The JSON is damaged, so split the raw text at the entry names. Then strip the last byte of each piece, which
        # is the comma or closing brace after the value.
        _, *pieces = _ENTRY.split(content or b"")
        raw = {name.decode(): part[:-1] for name, part in zip(pieces[::2], pieces[1::2], strict=True)}
        whole = False
    entries: dict[str, T | UnsetType] = {}
    for name, part in raw.items():
        if not re.fullmatch(wire.NAME_PATTERN, name):
            whole = False
            continue
        try:
            entries[name] = decode(part)
        except (ValueError, RecursionError):
            entries[name] = UNSET
    return entries, whole
