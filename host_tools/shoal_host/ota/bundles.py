"""Opens bundle files, and uploads them to a board whole or as deltas."""

from __future__ import annotations

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from shoal.errors import ShoalError
from shoal.firmware.bundle import read_bundle
from shoal.firmware.device import Install, Upload
from shoal.firmware.update import Firmware
from shoal.system.scratch import scratch_directory
from shoal_host.admin.device_client import DeviceClient
from shoal_host.image.card_image import sha256_of
from shoal_host.image.deltas import make_delta
from shoal_host.ota.waiting import ProgressLog
from shoal_host.terminal.exits import USAGE, Failure
from shoal_host.terminal.progress import ProgressBar


class BundleFile(NamedTuple):
    """A local bundle file. The signature is not checked here; the board checks it."""

    path: Path
    sha256: str
    compatible: str
    firmware: Firmware
    python: str | None = None
    interfaces: tuple[str, ...] = ()
    overlay: tuple[str, ...] = ()
    oldest_level: int = 1


def open_bundle(path: Path) -> BundleFile:
    """Read a bundle's manifest and hash the file, using blocking I/O. Raises Failure, OSError."""
    try:
        bundle = read_bundle(path)
    except ValueError as error:
        raise Failure(
            f"{path} cannot be used ({error}): make a bundle with `shoal image bundle`", USAGE
        ) from error
    sha256 = sha256_of(path)
    firmware = Firmware(bundle.version, bundle.feature_level, sha256)
    return BundleFile(
        path,
        sha256,
        bundle.compatible,
        firmware,
        bundle.python,
        bundle.interfaces,
        bundle.overlay,
        bundle.oldest_level,
    )


class Sender:
    """Sends bundles to one board, and counts the bytes."""

    def __init__(self, client: DeviceClient, progress_log: ProgressLog) -> None:
        self._client = client
        self._progress_log = progress_log
        self.sent_bytes = 0

    async def send(self, bundle: BundleFile, running_version: str) -> None:
        """Send a delta if possible, and otherwise the whole bundle. Raises ShoalError."""
        if await self._has(bundle):
            return
        try:
            await self._send_delta(bundle, running_version)
        except (ShoalError, OSError) as error:
            self._progress_log.report(f"the delta failed: {error}")
        if not await self._has(bundle):
            await self._upload("the whole bundle", bundle.path)

    async def _has(self, bundle: BundleFile) -> bool:
        return (await self._client.get(f"/bundles/{bundle.sha256}", Upload)).complete

    async def _send_delta(self, bundle: BundleFile, running_version: str) -> None:
        directory = await asyncio.to_thread(lambda: TemporaryDirectory(dir=scratch_directory()))
        try:
            delta = Path(directory.name, "delta")
            if await asyncio.to_thread(make_delta, bundle.path, running_version, delta):
                sha256 = await self._upload(f"a delta against version {running_version}", delta)
                self._progress_log.report("applying the delta")
                await self._client.change("POST", "/deltas", Install(sha256))
        finally:
            await asyncio.to_thread(directory.cleanup)

    async def _upload(self, what: str, file: Path) -> str:
        size = (await asyncio.to_thread(file.stat)).st_size
        self._progress_log.report(f"sending {what}, {size:,} bytes")
        begun = False

        def progress(received: int, _total: int) -> None:
            nonlocal begun
            if begun:  # skip the first report: it counts bytes left on the board by an earlier upload
                self.sent_bytes += max(0, received - work.done)
            begun = True
            work.advance(received - work.done)

        with ProgressBar("Sending", in_bytes=True, total=size) as work:
            return await self._client.upload("/bundles", file, progress)
