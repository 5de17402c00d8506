"""Serves the routes of `shoal.features.board_agent.definitions`. Requests are authorised before they arrive here."""

from __future__ import annotations

import asyncio
import errno
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from aiohttp import web

from shoal.errors import DiskFull, InvalidRequest, NotFound, ShoalError, StorageError, TooBusy, Unavailable
from shoal.features.board_agent.definitions import PREFIX, ROUTES
from shoal.firmware.device import (
    CHUNK_BYTES,
    SERVICE_PATTERN,
    DeviceStatus,
    Install,
    LogText,
    SalvageStatus,
    Upload,
)
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import UpdateStatus
from shoal.http.protocol import params, problems
from shoal.http.protocol.bodies import BodyReader, decode
from shoal.http.protocol.budget import MemoryBudget, Share
from shoal.http.protocol.routing import Router, request_target
from shoal.system.durable import write_durably
from shoal.types import JSON, Limits
from shoal_device import apps
from shoal_device.disks.approved import ApprovedDisk
from shoal_device.disks.mounts import LinuxMounts
from shoal_device.logs import read_log
from shoal_device.paths import BoardPaths
from shoal_device.salvage.orders import SalvageOrders
from shoal_device.updates.service import UpdateService
from shoal_device.updates.updater import Updater
from shoal_device.uploads import Uploads

_LIMITS: Final = Limits(body_bytes=CHUNK_BYTES)
_APP_STOP_S: Final = 20
"""How long to wait for the user's program to stop. The init process kills the program sooner than this."""


class Request(NamedTuple):
    """A request whose query and body have the types that its route declares."""

    ids: Mapping[str, str]
    query: Any
    body: Any
    headers: Mapping[str, str]


Handler = Callable[[Request], Awaitable[msgspec.Struct | None]]


async def system_status(paths: BoardPaths) -> SystemStatus:
    """Return the latest status that the board's init process has published. Raises Unavailable."""
    try:
        return msgspec.json.decode(await asyncio.to_thread(paths.status.read_bytes), type=SystemStatus)
    except (OSError, msgspec.DecodeError) as error:
        raise Unavailable(
            f"the board has not published its status ({error}): try again in a moment"
        ) from error


class DeviceApi:
    """Implements the agent's HTTP API, with one handler for each route."""

    def __init__(self, paths: BoardPaths, updates: UpdateService) -> None:
        self._paths = paths
        self._updates = updates
        self._router = Router(ROUTES)
        self._bodies = BodyReader(_LIMITS)
        self._budget = MemoryBudget(_LIMITS)
        self._app_uploads = Uploads(paths.app_uploads, max_bytes=apps.ARCHIVE_BYTES, max_files=2)
        self._app_lock = asyncio.Lock()
        self._salvage = SalvageOrders(paths)
        self.disk = ApprovedDisk(paths, LinuxMounts())
        self._handlers: dict[tuple[str, str], Handler] = {
            ("GET", ""): self._status,
            ("POST", "/reboot"): self._reboot,
            ("GET", "/logs/{service}"): self._log,
            **_upload_handlers("/apps/{sha256}", self._app_uploads),
            ("POST", "/app"): self._install_app,
            ("DELETE", "/app"): self._remove_app,
            **_upload_handlers("/bundles/{sha256}", updates.bundles),
            ("POST", "/deltas"): self._expand_delta,
            ("POST", "/install"): self._install_bundle,
            ("GET", "/install"): self._update_status,
            ("POST", "/confirm"): self._confirm,
            ("POST", "/ignore-app"): self._ignore_app,
            ("POST", "/rollback"): self._rollback,
            ("GET", "/disk"): lambda _: asyncio.to_thread(self.disk.status),
            ("PUT", "/disk"): lambda request: asyncio.to_thread(self.disk.approve, request.body.id),
            ("DELETE", "/disk"): lambda _: asyncio.to_thread(self.disk.forget),
            **_upload_handlers("/backups/{sha256}", self._salvage.backups),
            ("POST", "/restore"): partial(self._order, self._salvage.start_restore),
            ("GET", "/restore"): partial(self._salvage_status, of_restore=True),
            ("POST", "/salvage"): partial(self._order, self._salvage.start),
            ("GET", "/salvage"): self._salvage_status,
            ("DELETE", "/salvage"): self._delete_damaged,
        }

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        """Respond to a request. Errors are sent as JSON problem details."""
        try:
            return await self._respond(request)
        except ShoalError as error:
            return problems.respond(error)
        except ConnectionError:
            raise
        except OSError as error:
            kind = DiskFull if error.errno == errno.ENOSPC else StorageError
            return problems.respond(
                kind(f"the board cannot use a file ({error}): see `shoal device status`", outcome="unknown")
            )

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        path, _, query = request_target(request.raw_path).partition("?")
        route, raw_ids = self._router.find(request.method, path)
        ids = {name: params.unquote(raw, name) for name, raw in raw_ids.items()}
        share = Share(self._budget)
        try:
            body = await self._bodies.read(request, share)
        finally:
            # Give the memory back to the budget, which thus limits only the bodies that are still arriving.
            share.keep(0)
        if route.body is None and body:
            raise InvalidRequest("this request takes no body")
        if route.body is not None and JSON in route.body.media:
            body = decode(body, request.headers.get("Content-Type"), route.body.type, _LIMITS)
        handler = self._handlers[route.method, route.path.removeprefix(PREFIX)]
        result = await handler(Request(ids, params.parse(route.query, query), body, request.headers))
        # Each of these routes declares exactly one status code.
        (status,) = route.responses
        if result is None:
            return web.Response(status=status)
        return web.Response(status=status, body=msgspec.json.encode(result), content_type=JSON)

    async def _status(self, _request: Request) -> DeviceStatus:
        system = await system_status(self._paths)
        updater = await self._updates.updater_if_any(system)
        if problem := self.disk.problem:
            system = msgspec.structs.replace(system, problems=(*system.problems, problem))
        return DeviceStatus(
            system=system,
            update=None if updater is None else updater.status(),
            python=f"{sys.version_info.major}.{sys.version_info.minor}",
            app=await asyncio.to_thread(apps.installed, self._paths),
            compiled_packages=await asyncio.to_thread(apps.compiled_packages, self._paths),
        )

    async def _reboot(self, request: Request) -> None:
        system = await system_status(self._paths)
        _require_same_boot(request, system)
        updater = await self._updates.updater_if_any(system)
        if updater is None:
            await asyncio.to_thread(write_durably, self._paths.reboot_request, b"")
        else:
            await updater.reboot(system)

    async def _updater(self) -> tuple[Updater, SystemStatus]:
        system = await system_status(self._paths)
        return await self._updates.updater(system), system

    async def _expand_delta(self, request: Request) -> None:
        await self._updates.expand_delta(request.body.sha256, (await system_status(self._paths)).slot)

    async def _install_bundle(self, request: Request) -> None:
        updater, system = await self._updater()
        bundle = await asyncio.to_thread(self._updates.bundles.file, request.body.sha256)
        await updater.install(system, bundle, request.body)

    async def _update_status(self, _request: Request) -> UpdateStatus:
        updater, _ = await self._updater()
        return updater.status()

    async def _confirm(self, _request: Request) -> UpdateStatus:
        updater, _ = await self._updater()
        await updater.confirm()
        return updater.status()

    async def _ignore_app(self, _request: Request) -> UpdateStatus:
        updater, _ = await self._updater()
        updater.ignore_app()
        return updater.status()

    async def _rollback(self, request: Request) -> None:
        updater, system = await self._updater()
        _require_same_boot(request, system)
        await updater.rollback(system)

    async def _order(
        self, start: Callable[[Any, SystemStatus, UpdateStatus | None], None], request: Request
    ) -> None:
        """Ask for a salvage or a restore. `start` checks the request, and leaves an order that init carries out."""
        system = await system_status(self._paths)
        updater = await self._updates.updater_if_any(system)
        update = None if updater is None else updater.status()
        await asyncio.to_thread(start, request.body, system, update)

    async def _salvage_status(self, _request: Request, *, of_restore: bool = False) -> SalvageStatus:
        return await asyncio.to_thread(
            self._salvage.status, await system_status(self._paths), of_restore=of_restore
        )

    async def _delete_damaged(self, _request: Request) -> None:
        await asyncio.to_thread(self._salvage.delete_damaged)

    async def _log(self, request: Request) -> LogText:
        service = request.ids["service"]
        if not re.fullmatch(SERVICE_PATTERN, service):
            raise InvalidRequest("name a service that `shoal device status` lists", pointer="service")
        log = await asyncio.to_thread(read_log, self._paths, service, request.query.cursor)
        if log.cursor is None and service not in (
            known := {"app", *(await system_status(self._paths)).services}
        ):
            raise NotFound(f"the board has no service {service}, only {', '.join(sorted(known))}")
        return log

    async def _install_app(self, request: Request) -> None:
        wanted: Install = request.body
        async with self._replacing_app():
            archive = await asyncio.to_thread(self._app_uploads.file, wanted.sha256)
            try:
                await asyncio.to_thread(apps.install, self._paths, archive, wanted.sha256)
            finally:
                await asyncio.to_thread(self._app_uploads.remove, wanted.sha256)

    async def _remove_app(self, request: Request) -> None:
        async with self._replacing_app():
            await asyncio.to_thread(apps.uninstall, self._paths)
        if request.query.home:
            await asyncio.to_thread(apps.empty_directory, self._paths.app_data)

    @asynccontextmanager
    async def _replacing_app(self) -> AsyncIterator[None]:
        """Wrap the replacement of the user's program, and delete the old versions afterwards.

        The old process may still need its files, so the deletion waits up to `_APP_STOP_S` for it to exit.
        """
        if self._app_lock.locked():
            raise TooBusy("another request is changing the board's program")
        async with self._app_lock:
            old_pid = await self._app_pid()
            yield
            for _ in range(_APP_STOP_S * 10):
                if old_pid is None or await self._app_pid() != old_pid:
                    break
                await asyncio.sleep(0.1)
            await asyncio.to_thread(apps.remove_old_versions, self._paths)

    async def _app_pid(self) -> int | None:
        service = (await system_status(self._paths)).services.get("app")
        return None if service is None else service.pid


def _require_same_boot(request: Request, system: SystemStatus) -> None:
    """Raise InvalidRequest if the request's `boot_id` is not that of the current boot.

    This keeps a late duplicate of a restart request from restarting the board again, in the middle of a firmware trial.
    """
    if request.query.boot_id not in {None, system.boot_id}:
        raise InvalidRequest(
            "the board has restarted meanwhile, so this request is outdated: see `shoal ota status`",
            pointer="boot_id",
        )


def _upload_handlers(path: str, uploads: Uploads) -> dict[tuple[str, str], Handler]:
    async def state(request: Request) -> Upload:
        return await asyncio.to_thread(uploads.state, request.ids["sha256"])

    async def write(request: Request) -> Upload:
        content_range = request.headers.get("Content-Range", "")
        return await asyncio.to_thread(uploads.write, request.ids["sha256"], content_range, request.body)

    return {("GET", path): state, ("PUT", path): write}
