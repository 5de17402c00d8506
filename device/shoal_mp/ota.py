"""Downloads a signed application release into the slot (directory) that is not in use.

This module is imported only when a node offers a release.
"""

import json
import os
import sys
from hashlib import sha256

from . import files, slots

if False:  # for the type checker
    from typing import Any

    from .device import Device

BOOT_VERSION = 1  # increase this whenever the package gains a feature that applications may need
MAX_MANIFEST_BYTES = 4096


def is_file_name(name: str) -> bool:
    """Return whether `name` is a plain file name that cannot escape the slot's directory on any file system."""
    unusual = name.lower().strip("abcdefghijklmnopqrstuvwxyz0123456789_-.")
    return 0 < len(name) <= 64 and name[0] not in ".-" and not unusual


async def install(device: "Device", state: "slots.State", version: int) -> None:
    """Download release `version`, and schedule it to run on trial at the next start.

    A release that is invalid or does not fit in flash is rejected instead. Raises OSError for a failure that is worth a
    retry.
    """
    slot = slots.other(state["slot"])
    try:
        wanted = (await _manifest(device, state, version))["files"]
        # The state on flash may still say that this slot holds a version on trial. Save the current state before
        # overwriting the slot.
        slots.save(state)
        _clear(slot, wanted)
        for name, (size, digest) in wanted.items():
            path = slot + "/" + name
            # A missing file gives b"". The next line tests for that first, because an ESP32 prints a warning when bytes
            # are compared with a string.
            found = files.retry(_hash, path)
            if not found or found != digest:
                await _download(device, version, name, size, path)
                _require(_hash(path) == digest, "hash")
    except OSError as error:
        if error.args[0] != 28:  # ENOSPC
            raise
        reason = "flash full"
    # A malformed manifest raises any of these errors, and the release is then rejected.
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        reason = str(error)
    else:
        slots.save(state, trial=version, starts=0, failures=0, update_first=False)
        return
    _clear(slot, {})
    slots.reject(state, version, reason)


def _require(valid: object, name: str) -> None:
    if not valid:
        raise ValueError("wrong " + name)


async def _manifest(device: "Device", state: "slots.State", version: int) -> "Any":
    """Download and return the manifest. Raises ValueError unless it is authentic and meant for this device."""
    # The file begins with a 64-byte signature. Fetch it separately, because slicing it off later would copy the whole
    # manifest in memory.
    signature, text = (await device.fetch(version, "", 0))[:64], b""
    while chunk := await device.fetch(version, "", 64 + len(text)):
        text += chunk
        _require(len(text) <= MAX_MANIFEST_BYTES, "size")
    from . import ed25519

    # Unregister the module so that its memory is freed when this function returns. The download needs that memory.
    del sys.modules[ed25519.__name__], sys.modules["shoal_mp"].ed25519
    authentic = False
    for key in device.config.get("ota_keys", ()):
        authentic = authentic or await ed25519.verify(bytes.fromhex(key), signature, text)
    _require(authentic, "signature")
    manifest = json.loads(text)
    _require(manifest["v"] == version > state["version"], "version")
    _require(manifest["target"] == device.config["target"], "target")
    _require(manifest["mpy"] in (0, getattr(sys.implementation, "_mpy", 0) & 0xFF), "mpy")
    _require(manifest["min_boot"] <= BOOT_VERSION, "min_boot")
    _require(all(map(is_file_name, manifest["files"])), "name")
    return manifest


def _clear(slot: str, keep: "dict[str, Any]") -> None:
    for name in files.retry(os.listdir, slot):
        if name not in keep:
            os.remove(slot + "/" + name)


async def _download(device: "Device", version: int, name: str, size: int, path: str) -> None:
    files.replace(path)
    offset = 0
    while offset < size:
        chunk = await device.fetch(version, name, offset)
        offset += len(chunk)
        _require(chunk and offset <= size, "size")
        files.write(path, "ab", chunk)


def _hash(path: str) -> str:
    digest = sha256()
    with open(path, "rb") as file:
        while chunk := file.read(256):
            digest.update(chunk)
    return digest.digest().hex()
