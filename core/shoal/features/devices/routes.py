"""Routes that microcontrollers call (with a signature instead of a token), and routes that administer them."""

from __future__ import annotations

import re
from functools import partial
from typing import Final

from aiohttp import web

from shoal.errors import AlreadyExists, DiskFull, InvalidRequest, NotFound, Unauthorized
from shoal.features.devices import wire
from shoal.features.devices.fleet import Action, Fleet
from shoal.features.devices.registry import DeviceRegistration
from shoal.features.devices.releases import FILES_BYTES, SignedRelease
from shoal.features.devices.views import KeyRotation, OfferedRelease, RegisteredDevice, RegisteredDevices
from shoal.http.protocol.context import Call
from shoal.http.protocol.direct_response import Reply
from shoal.http.protocol.negotiation import BINARY
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, Route, RouteTable

DEVICE_PATHS: Final = "/d/v1/"
"""How the paths begin that microcontrollers call."""
_DEVICES: Final = "/v1/mp/devices"
_DEVICE: Final = _DEVICES + "/{device}"
_RELEASE: Final = "/v1/mp/releases/{target}"
_MARK: Final = {200: "The position up to which the device's log is stored, with a signature"}
_ONE: Final = Response("The microcontroller", RegisteredDevice)
_ALL: Final = Response("The microcontrollers", RegisteredDevices)
_ROTATION: Final = Response("The rotation is in progress", KeyRotation)
_OFFERED: Final = Response("The release", OfferedRelease)
_GONE: Final = Response("It is removed")
_FILES: Final = Body(SignedRelease, max_bytes=2 * FILES_BYTES)
_IDS: Final = {
    "device": {"type": "string", "pattern": wire.NAME_PATTERN},
    "target": {"type": "string", "pattern": wire.NAME_PATTERN},
    "log": {"type": "string", "pattern": wire.LOG_PATTERN},
}

ROUTES: Final = RouteTable(
    problems=(NotFound, DiskFull), of_store=False, all_streams=True, by_leader=True, id_schemas=_IDS
)


async def exchange(action: Action, call: Call, query: NoQuery) -> web.StreamResponse:
    """Handle a signed request from a device."""
    name = _name(call, "device")
    log = call.ids["log"]
    if not re.fullmatch(wire.LOG_PATTERN, log):
        raise InvalidRequest("a log id must be 16 lower-case hex digits", pointer="log")
    signed, contradicted = await _fleet(call).respond(
        name, log, action, await call.body(), call.client_address
    )
    return Reply(409 if contradicted else 200, signed, {"Content-Type": BINARY})


@ROUTES.add(
    "PUT",
    _DEVICE,
    "admin",
    "Register a microcontroller",
    _ONE,
    Body(DeviceRegistration),
    problems=(NotFound, AlreadyExists),
)
async def register(call: Call, query: NoQuery) -> web.StreamResponse:
    """Register a microcontroller, or change its streams and its target (which selects the release that it gets)."""
    name = _name(call, "device")
    wanted = await call.decoded(DeviceRegistration)
    # The schema already checks the target's name, but its regex accepts a trailing newline.
    _check_name(wanted.target, "/target")
    fleet = await _current_fleet(call)
    await fleet.registry.register(name, wanted)
    return call.respond(await fleet.view(name, await fleet.registry.get(name), await fleet.failures()))


@ROUTES.add("GET", _DEVICE, "admin", "Get a microcontroller", _ONE)
async def show(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with a device."""
    name = _name(call, "device")
    fleet = await _current_fleet(call)
    return call.respond(await fleet.view(name, await fleet.registry.get(name), await fleet.failures()))


@ROUTES.add("GET", _DEVICES, "admin", "List microcontrollers", _ALL)
async def listing(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with all devices."""
    fleet = await _current_fleet(call)
    registered = await fleet.registry.load()
    failures = await fleet.failures()
    views = [await fleet.view(name, device, failures) for name, device in sorted(registered.devices.items())]
    return call.respond(RegisteredDevices(views, registered.problem))


@ROUTES.add("DELETE", _DEVICE, "admin", "Revoke a microcontroller", _GONE)
async def revoke(call: Call, query: NoQuery) -> web.StreamResponse:
    """Remove a device and its key."""
    fleet = await _current_fleet(call)
    await fleet.revoke(_name(call, "device"))
    return web.Response(status=204)


@ROUTES.add("POST", f"{_DEVICE}/rotate", "admin", "Rotate a microcontroller's key", _ROTATION)
async def rotate(call: Call, query: NoQuery) -> web.StreamResponse:
    """Begin a key rotation for a microcontroller, and respond with the new key."""
    await call.refuse_body("a key rotation request")
    fleet = await _current_fleet(call)
    keys = await fleet.registry.begin_rotation(_name(call, "device"))
    return call.respond(KeyRotation(keys.key.hex(), keys.salt.hex()), headers={"Cache-Control": "no-store"})


@ROUTES.add(
    "PUT",
    _RELEASE,
    "admin",
    "Offer an application release to microcontrollers",
    _OFFERED,
    _FILES,
    problems=(NotFound, AlreadyExists),
)
async def publish(call: Call, query: NoQuery) -> web.StreamResponse:
    """Offer an application release to all microcontrollers that are registered with this `target`."""
    target = _name(call, "target")
    release = await call.decoded(SignedRelease)
    fleet = await _current_fleet(call)
    return call.respond(OfferedRelease(target, await fleet.releases.publish(target, release)))


@ROUTES.add("GET", _RELEASE, "admin", "Get the offered release", _OFFERED)
async def show_release(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the application version that is offered to the microcontrollers with this `target`."""
    target = _name(call, "target")
    fleet = await _current_fleet(call)
    return call.respond(OfferedRelease(target, await fleet.releases.require_version(target)))


@ROUTES.add("DELETE", _RELEASE, "admin", "Withdraw a release", _GONE)
async def withdraw(call: Call, query: NoQuery) -> web.StreamResponse:
    """Stop offering an application release to the microcontrollers that are registered with this `target`."""
    fleet = await _current_fleet(call)
    await fleet.releases.withdraw(_name(call, "target"))
    return web.Response(status=204)


def _name(call: Call, parameter: str) -> str:
    _check_name(call.ids[parameter], parameter)
    return call.ids[parameter]


def _check_name(name: str, pointer: str) -> None:
    if not re.fullmatch(wire.NAME_PATTERN, name):
        raise InvalidRequest(
            "a name is 1 to 32 letters, digits, '_', '.' or '-', and begins with a letter or digit",
            pointer=pointer,
        )


def _fleet(call: Call) -> Fleet:
    if (fleet := call.context.parts.get(Fleet)) is None:
        raise NotFound("this server does not support microcontrollers: only shoald does")
    return fleet


async def _current_fleet(call: Call) -> Fleet:
    await call.store.read_barrier(None)  # a partitioned leader must not serve a stale device list
    return _fleet(call)


def _device_route(action: Action, summary: str, responses: dict[int, str]) -> Route[Call]:
    return Route(
        "POST",
        f"{DEVICE_PATHS}{{device}}/{{log}}/{action}",
        partial(exchange, action),
        NoQuery,
        None,
        summary,
        {status: Response(meaning, bytes, (BINARY,)) for status, meaning in responses.items()},
        Body(bytes, (BINARY,), wire.REQUEST_BYTES),
        problems=(Unauthorized, NotFound),
        of_store=False,
        by_leader=True,
        id_schemas=_IDS,
    )


ROUTES.extend(
    [
        _device_route("hello", "Get the position up to which a microcontroller's log is stored", _MARK),
        _device_route(
            "events",
            "Store records of a microcontroller",
            _MARK
            | {409: "The records conflict with the stored log, which ends at the position in the response"},
        ),
        _device_route("file", "Download a part of an application release", {200: "The signed part"}),
    ]
)
