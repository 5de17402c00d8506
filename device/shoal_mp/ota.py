"""Downloads a signed release into the idle slot. This module is imported only when one is offered."""

import hashlib
import json
import os
import sys

from . import ed25519, files, slots

if False:  # for the type checker
    from typing import Any

    from .device import Device


async def install(device: "Device", state: "slots.State", version: int) -> None:
    """Put `version` on trial from the next start, or reject it. Raises OSError if it is worth another attempt."""
    slot = slots.other(state["slot"])
    try:
        wanted = await _verified_files(device, state, version)
        slots.save(state)  # the flash may still name a trial in this slot that could not be counted
        _clear(slot, wanted)
        for name, (size, sha256) in wanted.items():
            path = slot + "/" + name
            if name not in os.listdir(slot) or _sha256(path) != sha256:
                await _download(device, version, name, size, path)
                _require(_sha256(path) == sha256, "hash")
    except OSError as error:
        if error.args[0] != 28:  # ENOSPC
            raise
        reason = "flash full"
    except (ValueError, KeyError, TypeError, AttributeError) as error:  # also a manifest of the wrong shape
        reason = str(error)
    else:
        slots.save(state, trial=version, starts=0, failures=0, update_first=False)
        return
    _clear(slot, {})
    slots.reject(state, version, reason)


def _require(condition: object, subject: str) -> None:
    if not condition:
        raise ValueError("wrong " + subject)


async def _verified_files(device: "Device", state: "slots.State", version: int) -> "Any":
    """The sizes and hashes in the manifest, if it is authentic and meant for this device."""
    text = b""
    while chunk := await device.fetch(version, "", len(text)):
        text += chunk
        _require(len(text) <= 64 + slots.MAX_MANIFEST_BYTES, "size")
    signature, text = text[:64], text[64:]
    authentic = False
    for key in device.config.get("ota_keys", ()):
        authentic = authentic or await ed25519.verify(bytes.fromhex(key), signature, text)
    _require(authentic, "signature")
    manifest = json.loads(text)
    _require(manifest["v"] == version > state["version"], "version")
    _require(manifest["target"] == device.config["target"], "target")
    _require(manifest["mpy"] in (0, getattr(sys.implementation, "_mpy", 0) & 0xFF), "mpy")
    _require(manifest["min_boot"] <= slots.BOOT_VERSION, "min_boot")
    _require(all(map(slots.is_file_name, manifest["files"])), "name")
    return manifest["files"]


def _clear(slot: str, keep: "dict[str, Any]") -> None:
    if slot not in os.listdir():
        os.mkdir(slot)
    for name in os.listdir(slot):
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


def _sha256(path: str) -> str:
    digest = hashlib.sha256()
    with open(path, "rb") as file:
        while chunk := file.read(256):
            digest.update(chunk)
    return digest.digest().hex()
