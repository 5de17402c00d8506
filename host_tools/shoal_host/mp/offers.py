"""Publishes and withdraws application releases. Each release is for a target, a named group of devices."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from shoal.errors import AlreadyExists, NotFound
from shoal_host.arguments.options import Target
from shoal_host.mp.registry import registered_devices, request
from shoal_host.mp.releases import KEY_FILE, release_key, signed_release
from shoal_host.terminal.exits import USAGE, Failure


class Offer(msgspec.Struct, frozen=True):
    """A published release, and the names of the devices that will install it."""

    target: str
    version: int
    devices: list[str]


def publish_release(
    cluster: Target, directory: Path, files: Mapping[str, bytes], target: str, version: int | None
) -> Offer:
    """Sign `files` and upload them as a release. `version` defaults to the next unused one. Raises ShoalError."""
    devices = [device for device in registered_devices(cluster) if device.target == target]
    if devices and not (directory / KEY_FILE).exists():
        raise Failure(
            f"{directory} has no {KEY_FILE}, and the devices would refuse a new key: "
            "pass the --mp-dir with which they were provisioned",
            USAGE,
        )
    key = release_key(directory)

    def upload(number: int) -> Offer:
        body = msgspec.json.encode(signed_release(files, target, number, key))
        request(cluster, "PUT", f"releases/{target}", body)
        return Offer(target, number, [device.name for device in devices if (device.version or 0) < number])

    if version:
        return upload(version)
    # Choose a version above any that a device runs. A cluster restored from a backup may not know the newest release.
    running = [device.version or 0 for device in devices]
    try:
        return upload(max([offered_version(cluster, target), *running]) + 1)
    except AlreadyExists as error:  # a withdrawn release already used this version number, or a higher one
        return upload(error.facts["version"] + 1)


def withdraw_release(cluster: Target, target: str) -> int:
    """Stop offering the current release to `target`, and return the release's version. Raises ShoalError."""
    version = offered_version(cluster, target)
    if not version:
        raise NotFound(f"no release is offered to the target {target}: check --target")
    request(cluster, "DELETE", f"releases/{target}")
    return version


def offered_version(cluster: Target, target: str) -> int:
    """Return the version that is offered to `target`, or 0 if none is. Raises ShoalError."""
    try:
        return int(msgspec.json.decode(request(cluster, "GET", f"releases/{target}"))["version"])
    except NotFound:
        return 0
