"""Keeps the cluster's device registry in sync with the local settings files. Functions may raise ShoalError."""

from __future__ import annotations

import secrets
from pathlib import Path

import msgspec

from shoal.client.calls import Request
from shoal.client.retry import Effect
from shoal.errors import AlreadyExists, InvalidRequest, NotFound
from shoal.features.devices.views import KeyRotation, RegisteredDevice, RegisteredDevices
from shoal_host.admin.cluster_client import with_cluster
from shoal_host.arguments.options import Target
from shoal_host.mp.releases import release_key
from shoal_host.mp.settings import Settings, load_settings, retire_settings, save_settings, settings_path
from shoal_host.terminal.exits import CONFLICT, Failure, one_line
from shoal_host.terminal.output import note


def registered_devices(target: Target) -> list[RegisteredDevice]:
    """Return the registered devices, as reported by the node that responds."""
    try:
        found = msgspec.json.decode(request(target, "GET", "devices"), type=RegisteredDevices)
    except (NotFound, msgspec.DecodeError) as error:
        raise NotFound(
            f"{target.urls[0]} has no registry of devices: check --url, or update the node"
        ) from error
    if found.problem is not None:
        note(one_line(f"warning: {found.problem}"))
    return found.devices


def saved_or_new_settings(target: Target, directory: Path, name: str) -> Settings:
    """Return the device's saved settings. If there are none, return new, unsaved settings with a fresh key."""
    if settings_path(directory, name).exists():
        return load_settings(directory, name)
    # Never generate a new key for a registered device. Backups omit device keys, so a restored cluster would accept the
    # new key. It would then reject the real device, which still has the old key.
    if any(device.name == name for device in registered_devices(target)):
        raise _other_key(directory, name)
    ota_key = release_key(directory).public_key().public_bytes_raw().hex()
    return Settings(name, secrets.token_hex(32), secrets.token_hex(8), (), "default", (ota_key,))


def register(target: Target, directory: Path, settings: Settings) -> RegisteredDevice:
    """Register a device's key with the cluster, and save the settings. This is idempotent."""
    path = settings_path(directory, settings.name)
    host = settings.host
    body = {"key": settings.key, "target": settings.target, "streams": host.streams}
    # A key rotation may be unfinished, so register the previous key, which the device may still use.
    if host.salt and host.former_keys:
        body |= {"key": host.former_keys[-1], "salt": host.salt}
    if is_new := not path.exists():
        save_settings(directory, settings)  # save first, so the key is kept if the response is lost
    try:
        reply = request(target, "PUT", f"devices/{settings.name}", msgspec.json.encode(body))
    except AlreadyExists as error:
        raise _other_key(directory, settings.name) from error
    except InvalidRequest:
        if is_new:
            path.unlink()
        raise
    save_settings(directory, settings)
    return msgspec.json.decode(reply, type=RegisteredDevice)


def rotate_key(target: Target, directory: Path, name: str) -> None:
    """Ask the cluster to rotate a device's key, and save the new key in the device's local settings."""
    settings = load_settings(directory, name)
    rotation = msgspec.json.decode(request(target, "POST", f"devices/{name}/rotate"), type=KeyRotation)
    save_settings(directory, settings.rotated(rotation.key, rotation.salt))


def revoke_key(target: Target, directory: Path, name: str) -> None:
    """Remove a device from the cluster's registry, and rename its local settings file to revoked.json."""
    request(target, "GET", f"devices/{name}")  # fail early on a wrong name, address or token
    try:
        request(target, "DELETE", f"devices/{name}")
    finally:
        retire_settings(directory, name)  # a DELETE that raised may still have revoked the key


def request(target: Target, method: str, path: str, body: bytes | None = None) -> bytes:
    """Send a request for `/v1/mp/<path>` to the leader, and return the body of the response."""
    # A repeated DELETE would report that there was nothing to delete.
    effect = {"GET": Effect.NONE, "DELETE": Effect.ONCE}.get(method, Effect.IDEMPOTENT)
    return with_cluster(
        target, lambda client: client.call(Request(method, f"/v1/mp/{path}", effect, body=body))
    )


def _other_key(directory: Path, name: str) -> Failure:
    return Failure(
        f"{name} is registered, but its key is not in {directory}: pass the right --mp-dir, "
        f"or run `shoal mp revoke {name}` and provision and deploy it again",
        CONFLICT,
    )
