"""Stores the application releases that are offered to microcontrollers.

A target is a named group of devices that run the same release. The node stores a release's signature, but only the
devices can verify it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from hashlib import sha256
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from shoal.errors import AlreadyExists, BodyTooLarge, InvalidRequest, NotFound
from shoal.store.documents import Revision
from shoal.store.local import LocalStore

FILES_BYTES: Final = 256 * 1024
TARGETS_MAX: Final = 16

_log = logging.getLogger("shoal.devices.releases")


class SignedRelease(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An application for microcontrollers: its manifest, the manifest's Ed25519 signature, and its files by name."""

    manifest: Annotated[bytes, Meta(max_length=4096)]
    signature: Annotated[bytes, Meta(min_length=64, max_length=64)]
    files: dict[str, bytes]


class _Manifest(msgspec.Struct, frozen=True):
    # `v` is the release's version, and `files` maps each name to the file's size and its SHA-256 in hex.
    v: Annotated[int, Meta(ge=1, lt=2**32)]
    target: str
    files: dict[Annotated[str, Meta(min_length=1)], tuple[int, str]]


class _Latest(msgspec.Struct, frozen=True):
    """The latest application release for one target, meaning one kind of device.

    If the release is withdrawn, `release` becomes None. `version` stays, because devices may still run that version.
    """

    version: int = 0
    release: SignedRelease | None = None


def _decode_latest(content: bytes | None, _secrets: bytes | None) -> _Latest:
    try:
        return msgspec.json.decode(content or b"{}", type=_Latest)
    except ValueError as error:  # Do not raise: devices must still be able to send their events.
        _log.warning("a stored release is damaged (%s): run `shoal verify`, and release it again", error)
        return _Latest()


def _decode_targets(content: bytes | None, _secrets: bytes | None) -> list[str]:
    try:
        return msgspec.json.decode(content or b"[]", type=list[str])
    except ValueError as error:  # Do not raise: devices must still be able to send their events.
        _log.warning(
            "the list of releases is damaged (%s): run `shoal verify`, and release the applications again",
            error,
        )
        return []


def checked_version(target: str, release: SignedRelease) -> int:
    """Return the release's version. Raises InvalidRequest unless its manifest matches `target` and its files."""
    if (size := sum(map(len, release.files.values()))) > FILES_BYTES:
        raise BodyTooLarge(
            f"the files are too large: {size} bytes, but the limit is {FILES_BYTES}", pointer="/files"
        )
    try:
        manifest = msgspec.json.decode(release.manifest, type=_Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(f"the manifest is not valid: {error}", pointer="/manifest") from error
    if manifest.target != target:
        raise InvalidRequest(
            f"the manifest is for {manifest.target!r}, not for {target!r}", pointer="/manifest"
        )
    sent = {name: (len(content), sha256(content).hexdigest()) for name, content in release.files.items()}
    if different := sent.items() ^ manifest.files.items():
        raise InvalidRequest(
            f"the file {min(different)[0]!r:.80} does not match the manifest", pointer="/files"
        )
    return manifest.v


class Releases:
    """The software releases for microcontrollers. All methods may raise Unavailable.

    The store keeps one document with the latest release for each target (kind of device), and one document that lists
    the targets.
    """

    def __init__(self, store: Callable[[], LocalStore]) -> None:
        self._store = store
        self._lock = asyncio.Lock()

    async def version(self, target: str) -> int:
        """Return the version of the release that is offered to `target`.

        Returns 0 if the target never had a release, or if its release was withdrawn.
        """
        if target not in (await self._targets()).value:
            return 0
        latest = (await self._latest(target)).value
        return 0 if latest.release is None else latest.version

    async def file(self, target: str, version: int, name: str) -> bytes:
        """Return the file `name` of the release that is offered to `target`. Raises NotFound.

        If `name` is empty, return the release's signature followed by its manifest.
        """
        latest = (await self._latest(target)).value
        if latest.release is None or latest.version != version:
            raise NotFound(f"version {version} of the application is not offered for the target {target!r}")
        if not name:
            return latest.release.signature + latest.release.manifest
        if name not in latest.release.files:
            raise NotFound(f"version {version} has no file {name!r:.80}")
        return latest.release.files[name]

    async def publish(self, target: str, release: SignedRelease) -> int:
        """Offer a release, and return its version. Safe to repeat. Raises InvalidRequest, AlreadyExists."""
        new = _Latest(checked_version(target, release), release)

        async def change() -> None:
            before = await self._latest(target)
            if new != before.value and new.version <= (last := before.value.version):
                raise AlreadyExists(
                    f"version {last} was already released for {target!r}: use a higher version", version=last
                )
            await self._add_target(target)
            if new != before.value:
                await self._store().documents.save(before, msgspec.json.encode(new))

        async with self._lock:
            await self._store().documents.update(change)
        return new.version

    async def withdraw(self, target: str) -> None:
        """Stop offering a release to the devices of `target`. Works even on a full disk. Raises NotFound."""

        async def change() -> None:
            withdrawn = _Latest(await self.require_version(target))
            before = await self._latest(target)
            await self._store().documents.save(before, msgspec.json.encode(withdrawn), urgent=True)

        async with self._lock:
            await self._store().documents.update(change)

    async def require_version(self, target: str) -> int:
        """Return the release version offered to the devices of `target`. Raises NotFound if there is none."""
        if version := await self.version(target):
            return version
        raise NotFound(f"no release is offered for {target!r}")

    async def _add_target(self, target: str) -> None:
        before = await self._targets()
        if target not in before.value:
            offered = [each for each in before.value if await self.version(each)]
            if len(offered) >= TARGETS_MAX:
                raise InvalidRequest(f"at most {TARGETS_MAX} targets can have a release: withdraw one first")
            await self._store().documents.save(before, msgspec.json.encode([*offered, target]))

    async def _targets(self) -> Revision[list[str]]:
        return await self._store().documents.load("devices/targets", _decode_targets)

    async def _latest(self, target: str) -> Revision[_Latest]:
        return await self._store().documents.load(f"devices/releases/{target}", _decode_latest)
