"""The registered devices and their keys. The keys are the secrets of the document, so backups do not have them."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Annotated, Final

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from shoal.devices import wire
from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.store.local import LocalStore

DEVICES_MAX: Final = 1_000
SALT_BYTES: Final = 16

_DOCUMENT: Final = "devices/registry"
_NO_KEY: Final = bytes(32)
_Pattern = Annotated[str, Meta(min_length=1, max_length=128)]


class DeviceRegistration(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A microcontroller. `key` is in hex, and so is `salt`, which is given if the key is being rotated.

    It is offered the releases for `target`. It may write to `device-NAME`, and to streams that match one of `streams`.
    """

    key: Annotated[str, Meta(pattern="^[0-9a-fA-F]{64}$")]
    salt: Annotated[str, Meta(pattern="^([0-9a-fA-F]{2}){8,32}$")] | None = None
    target: Annotated[str, Meta(pattern=wire.NAME_PATTERN)] = "default"
    streams: Annotated[tuple[_Pattern, ...], Meta(max_length=8)] = ()


class Keys(msgspec.Struct, frozen=True, array_like=True):
    """The key of a device, and during a rotation the salt for its next one."""

    key: bytes
    salt: bytes = b""

    @property
    def accepted(self) -> tuple[bytes, ...]:
        """The keys that the device may use."""
        return (self.key, wire.rotated_key(self.key, self.salt)) if self.salt else (self.key,)


class Device(msgspec.Struct, frozen=True, array_like=True):
    """A registered device. It has no `keys` after a restore."""

    target: str
    streams: tuple[str, ...]
    keys: Keys | None = None


def signing_key(device: Device | None, signed: wire.Signed) -> bytes | None:
    """The key of the device that made a MAC, if any did."""
    if device is None or device.keys is None:
        signed.is_by(_NO_KEY)  # so that an unknown name takes about as long as a wrong key
        return None
    return next(filter(signed.is_by, device.keys.accepted), None)


class Registry:
    """The devices. Any node can read them. All methods raise Unavailable, and NotFound without the store."""

    def __init__(self, store: Callable[[], LocalStore]) -> None:
        self._store = store
        self._lock = asyncio.Lock()
        self.on_change: Callable[[], None] = lambda: None
        """Called after each change that was made through this node."""

    async def all(self) -> Mapping[str, Device]:
        """The devices by name."""
        return (await self._store().documents.load(_DOCUMENT, _decode)).value

    async def get(self, name: str) -> Device:
        """One device. Raises NotFound."""
        return _named(await self.all(), name)

    async def register(self, name: str, wanted: DeviceRegistration) -> None:
        """Add a device, or change its target and streams. Raises AlreadyExists, InvalidRequest."""
        keys = Keys(bytes.fromhex(wanted.key), bytes.fromhex(wanted.salt or ""))
        async with self._changing() as devices:
            if name not in devices and len(devices) >= DEVICES_MAX:
                raise InvalidRequest(f"at most {DEVICES_MAX} devices can be registered: revoke one first")
            known = devices[name].keys if name in devices else None
            if known is not None and known != Keys(keys.key):
                if set(known.accepted).isdisjoint(keys.accepted):
                    raise AlreadyExists(
                        f"device {name!r} has another key: choose another name, or revoke it first"
                    )
                keys = known  # only the node knows how far a rotation has come
            devices[name] = Device(wanted.target, wanted.streams, keys)

    async def revoke(self, name: str) -> None:
        """Remove a device, even if the disk is full. Its marks stay. Raises NotFound."""
        async with self._changing(urgent=True) as devices:
            _named(devices, name)
            del devices[name]

    async def begin_rotation(self, name: str) -> Keys:
        """Ask a device to change its key, unless it is being asked already. Raises NotFound."""
        async with self._changing() as devices:
            device = _named(devices, name)
            if device.keys is None:
                raise NotFound(f"backups have no keys: put this one back with `shoal mp provision {name}`")
            keys = Keys(device.keys.key, device.keys.salt or secrets.token_bytes(SALT_BYTES))
            devices[name] = replace(device, keys=keys)
        return keys

    async def end_rotation(self, name: str, keys: Keys) -> None:
        """Accept only the newer of these keys from now on, if the device still has them."""
        async with self._changing() as devices:
            if name in devices and devices[name].keys == keys:
                devices[name] = replace(devices[name], keys=Keys(keys.accepted[-1]))

    @asynccontextmanager
    async def _changing(self, *, urgent: bool = False) -> AsyncIterator[dict[str, Device]]:
        """Yield a copy of the devices, and save it if it was changed."""
        async with self._lock:
            documents = self._store().documents
            before = await documents.load(_DOCUMENT, _decode)
            devices = dict(before.value)
            yield devices
            if devices != before.value:
                await documents.save(before, *_encode(devices), urgent=urgent)
            self.on_change()


def _named(devices: Mapping[str, Device], name: str) -> Device:
    if name not in devices:
        raise NotFound(f"no device is registered as {name!r}")
    return devices[name]


def _encode(devices: Mapping[str, Device]) -> tuple[bytes, bytes]:
    public = {name: (device.target, device.streams) for name, device in devices.items()}
    keys = {name: device.keys for name, device in devices.items()}
    return msgspec.json.encode(public), msgspec.json.encode(keys)


def _decode(public: bytes | None, secret: bytes | None) -> Mapping[str, Device]:
    devices = msgspec.json.decode(public or b"{}", type=dict[str, Device])
    keys = msgspec.json.decode(secret or b"{}", type=dict[str, Keys | None])
    return {name: replace(device, keys=keys.get(name)) for name, device in devices.items()}
