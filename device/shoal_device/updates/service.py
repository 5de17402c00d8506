"""Creates a board's updater when it is first needed, and stores uploaded firmware bundles."""

from __future__ import annotations

import asyncio
import os
import shutil
import ssl
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from shoal.base import timeouts
from shoal.client.http_messages import HttpRequest
from shoal.client.http_request import HttpExchange, tls_context_for
from shoal.errors import InvalidRequest, Unreachable
from shoal.firmware.blocks import CardFile
from shoal.firmware.delta import apply_delta, delta_target
from shoal.firmware.layout import MIB, Layout, Slot, parse_layout
from shoal.firmware.status import SystemStatus
from shoal_device.agent import report
from shoal_device.paths import BoardPaths
from shoal_device.slots.selector import SELECTORS
from shoal_device.updates.engine import UpdateEngine
from shoal_device.updates.gate import Gate
from shoal_device.updates.updater import Updater, open_steps
from shoal_device.uploads import Uploads, require_space

_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's flag to ignore certificate validity dates.

It is repeated here because importing it from shoal.security.identity would load `cryptography`.
"""
BUNDLE_BYTES: Final = 352 * MIB
"""The maximum size of a bundle: the size of a slot, plus a tenth for checksums."""


class UpdateService:
    """Provides the firmware updater and the uploaded bundles.

    The SD card is not read until the updater is needed, so a faulty card cannot keep the agent from starting.
    """

    def __init__(self, paths: BoardPaths, make_engine: Callable[[Layout], UpdateEngine]) -> None:
        self._paths = paths
        self._make_engine = make_engine
        self._opening = asyncio.Lock()
        self._expanding = asyncio.Lock()
        self._updater: Updater | None = None
        self.bundles = Uploads(paths.bundles, max_bytes=BUNDLE_BYTES, max_files=2)

    async def updater(self, system: SystemStatus) -> Updater:
        """The updater, which is created at the first call. Raises OSError."""
        async with self._opening:
            if self._updater is None:
                self._updater = await asyncio.to_thread(self._open, system)
            return self._updater

    async def updater_if_any(self, system: SystemStatus) -> Updater | None:
        """The updater, or None if the card cannot be used. The agent's update task logs the reason."""
        try:
            return await self.updater(system)
        except OSError:
            return None

    async def expand_delta(self, sha256: str, running: Slot) -> None:
        """Apply an uploaded delta to the running firmware to produce a full update bundle.

        The bundle replaces the delta file. Raises ShoalError, OSError.
        """
        async with self._expanding:
            await asyncio.to_thread(self._expand, sha256, running)

    def _expand(self, sha256: str, running: Slot) -> None:
        layout = parse_layout(self._paths.layout.read_bytes())
        delta = self.bundles.file(sha256)
        boot, root = (self._paths.root / of(running).device.lstrip("/") for of in (layout.boot, layout.root))
        work = self._paths.bundles.with_suffix(".work")
        shutil.rmtree(work, ignore_errors=True)  # left over after a power cut
        work.mkdir(0o700)
        try:
            target, size = delta_target(delta)
            if size > BUNDLE_BYTES:
                raise ValueError("the resulting bundle is larger than a firmware slot")
            require_space(work, size)
            apply_delta(delta, boot, root, work / "bundle")
            self.bundles.adopt(target, work / "bundle")
        except ValueError as error:
            raise InvalidRequest(f"the delta cannot be used ({error}): send the whole bundle") from error
        finally:
            shutil.rmtree(work)
            self.bundles.remove(sha256)

    def _open(self, system: SystemStatus) -> Updater:
        layout = parse_layout(self._paths.layout.read_bytes())
        selector = SELECTORS[system.release.selector](CardFile(self._paths.card), layout)
        steps = open_steps(self._paths, system, selector, report)
        return Updater(
            self._paths, steps, self._make_engine(layout), Gate(partial(request_local_store, os.environ))
        )


async def request_local_store(environ: Mapping[str, str], request: HttpRequest) -> Any:
    """Send a request to the node that SHOAL_URL in `environ` names, and decode the response. Raises ShoalError.

    An ordinary client would fail over to other members, which would hide that the local node is broken.
    """
    if "SHOAL_URL" not in environ:
        raise Unreachable("this board runs no store")
    ca_file = environ.get("SHOAL_CA_FILE")
    tls = await asyncio.to_thread(tls_context_for, Path(ca_file)) if ca_file else None
    if tls is not None:  # ignore validity dates, so that a wrong clock cannot fail a health check
        tls.verify_flags |= ssl.VerifyFlags(_NO_CHECK_TIME)
    exchange = HttpExchange(environ.get("SHOAL_TOKEN"), tls)
    try:
        return msgspec.json.decode(
            (
                await exchange.send(
                    environ["SHOAL_URL"], request, timeouts.RESPONSE_MS, timeouts.LONG.connect_ms
                )
            ).body
        )
    finally:
        await exchange.close()
