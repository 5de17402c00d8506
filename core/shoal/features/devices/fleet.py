"""Authenticates and handles the requests of devices, and tracks in memory when each device was last seen.

A device numbers the records in its *log*, and signs each request with its key. There are three actions:

- `hello` reports the device's state, and asks for the *mark*: the number and CRC of the last record that is stored.
- `events` uploads records, and gets the new mark.
- `file` downloads a part of an application release.

Each successful response is signed too. Those to `hello` and `events` may also offer a release or ask for a new key.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final, Literal, NamedTuple, Protocol

import msgspec

from shoal.base.clock import Clock
from shoal.base.findings import Finding
from shoal.base.ids import EventIds
from shoal.base.text import escape_controls
from shoal.config import DEFAULT_STORE
from shoal.errors import DatabaseCorrupt, ShoalError, TooBusy, Unauthorized, Unavailable
from shoal.features.devices import wire
from shoal.features.devices.events import Uploader
from shoal.features.devices.failures import warning
from shoal.features.devices.log_progress import HighWaterMark, contradicts
from shoal.features.devices.receiving import load_marks, receive
from shoal.features.devices.registry import Device, Registry, signing_key
from shoal.features.devices.releases import Releases
from shoal.features.devices.stored_failures import StoredFailures
from shoal.features.devices.views import DeviceLog, RegisteredDevice
from shoal.model.time.shared_time import is_plausible
from shoal.store.local import LocalStore
from shoal.types import EventFilter, timestamp

Action = Literal["hello", "events", "file"]

_ERROR_CHARACTERS: Final = 200
_READING_S: Final = 1

_log = logging.getLogger("shoal.devices")


class FleetNode(Protocol):
    """The interface of a node that `Fleet` uses."""

    @property
    def clock(self) -> Clock: ...
    def store(self, name: str) -> LocalStore:
        """Return the store `name`. Raises NotFound."""


class _Outcome(NamedTuple):
    mark: HighWaterMark
    extra: bytes
    """The end of the response: a part of a file, or the result of `_pending_changes`."""
    contradicted: bool = False
    """Whether the device's records conflict with those that are already stored."""


class _Contact(msgspec.Struct):
    """Details of a device's latest request. They are kept in memory only, so that idle devices do not wear the card."""

    in_flight: bool = False
    version: int | None = None
    """The version of the application that the device runs."""
    seen_us: int | None = None
    address: str | None = None
    error: str | None = None
    report: wire.Report = wire.Report()
    clock: int | None = None
    """The id of the device clock that `report` refers to."""


def _problem_in(report: wire.Report) -> str | None:
    """Describe the problems that a device reports, and how to fix them. Returns None if there are none."""
    problems = []
    if report.flash_error:
        lost = f", and {report.dropped} events were lost" if report.dropped else ""
        error = report.flash_error[:_ERROR_CHARACTERS]
        problems.append(
            f"the device had no memory to log an event ({error}){lost}: make its program use less memory"
            if error.startswith("MemoryError")
            else f"the device's flash was full or failed ({error}){lost}: "
            "remove files that its program has written, or check the settings of its log"
        )
    if report.error:
        problems.append(
            f"the device's previous attempt to deliver failed: {report.error[:_ERROR_CHARACTERS]}"
        )
    return escape_controls("; ".join(problems)) or None


class Fleet:
    """Manages the microcontrollers that send their events to the store `main`."""

    def __init__(self, node: FleetNode, ids: EventIds) -> None:
        self._store = partial(node.store, DEFAULT_STORE)
        self._clock = node.clock
        self._ids = ids
        self._contacts: defaultdict[str, _Contact] = defaultdict(_Contact)
        self._failures: StoredFailures | None = None
        self._last_event_us = 0
        self.registry = Registry(self._store)
        self.releases = Releases(self._store)

    async def respond(
        self, name: str, log: str, action: Action, body: bytes, address: str | None
    ) -> tuple[bytes, bool]:
        """Handle a device's request. Raises Unauthorized, InvalidRequest, NotFound, Unavailable.

        Returns the signed response, and whether the device's records conflict with the ones already stored.
        """
        signed = wire.split_mac(body, f"/d/v1/{name}/{log}/{action}")
        device, key = await self._authenticate(name, signed, address)
        contact = self._contacts[name]
        if contact.in_flight:
            raise TooBusy("another request of this device is in progress: try again")
        contact.in_flight = True
        contact.seen_us = self._clock.wall().epoch_us
        contact.address = address
        try:
            request = wire.decode_request(body)
            contact.version = request.version
            if action == "hello":
                self._record_report(name, request)
            # The last report applies only while the device still uses the clock that it had at that `hello`.
            report = contact.report if contact.clock == request.clock else wire.Report()
            source = Uploader(name, device.streams, log, request, self._known_time_ms(), report)
            mark, extra, contradicted = await self._execute(action, source, device, key)
        except ShoalError as error:
            contact.error = error.detail
            raise
        finally:
            contact.in_flight = False
        contact.error = None
        return wire.encode_response(
            key, signed.mac, mark.hwm, mark.crc, self._known_time_ms(), extra
        ), contradicted

    def _record_report(self, name: str, hello: wire.Request) -> None:
        """Save the status report from a device's `hello` request.

        The device repeats an error in every report, so the error is logged only when it first appears.
        """
        contact = self._contacts[name]
        report = wire.decode_report(hello.rest)
        previous = contact.report
        if (report.flash_error and not previous.flash_error) or (report.error and not previous.error):
            _log.warning("microcontroller %s: %s", name, _problem_in(report))
        contact.report = report
        contact.clock = hello.clock

    async def _authenticate(
        self, name: str, signed: wire.Signed, address: str | None
    ) -> tuple[Device, bytes]:
        device = (await self.registry.all()).get(name)
        key = signing_key(device, signed)
        if device is not None:
            if key is not None:
                return device, key
            why = (
                "the node has no key for the device"
                if device.keys is None
                else "wrong MAC: the device does not use its registered key"
            )
            self._contacts[name].error = f"a request from {address} was refused: {why}"
        raise Unauthorized("the device is not registered with this key (`shoal mp provision` registers one)")

    async def _execute(self, action: Action, source: Uploader, device: Device, key: bytes) -> _Outcome:
        # The request is authentic, so any other key is the new one of a rotation, which the device has now adopted.
        if device.keys is not None and key != device.keys.key:
            await self.registry.end_rotation(source.device, device.keys)
        if action == "file":
            version, offset, name = wire.decode_file_request(source.request.rest)
            content = await self.releases.file(device.target, version, name)
            return _Outcome(HighWaterMark(source.log), content[offset : offset + wire.FILE_PART_BYTES])
        changes = await self._pending_changes(device, key, source.request.version)
        if action == "hello":
            return _Outcome((await load_marks(self._store(), source.device)).value.of(source.log), changes)
        batch = wire.decode_batch(source.request.rest)
        mark = await receive(self._store(), source, batch, self._ids, self._clock.wall().epoch_us // 1000)
        return _Outcome(mark, changes, contradicts(batch, mark))

    async def _pending_changes(self, device: Device, key: bytes, running: int) -> bytes:
        """Return the release offer and key rotation that are pending for a device, as JSON (empty if there are none).

        `key` is the key that the device signed with, and `running` is its application version.
        """
        changes: dict[str, int | str] = {}
        if (offered := await self.releases.version(device.target)) > running:
            changes["offer"] = offered
        # A salt marks a pending rotation, which is requested for as long as the device signs with its old key.
        if device.keys is not None and device.keys.salt and key == device.keys.key:
            changes["rotate"] = device.keys.salt.hex()
        return msgspec.json.encode(changes) if changes else b""

    def _known_time_ms(self) -> int:
        """Return the wall-clock time, or 0 if this node's clock is too unreliable for devices to follow."""
        reading = self._clock.wall()
        return (
            reading.epoch_us // 1000 if reading.quality != "unknown" and is_plausible(reading.epoch_us) else 0
        )

    async def revoke(self, name: str) -> None:
        """Remove a device, and forget its last request. Raises NotFound, Unavailable."""
        await self.registry.revoke(name)
        self._contacts.pop(name, None)

    async def failures(self) -> StoredFailures:
        """Return the stored failures, as far as they can be read in time. Raises NotFound."""
        if self._failures is None or self._failures.store is not self._store():
            self._failures = StoredFailures(self._store())
        # A store that hangs or is damaged has findings of its own, which must still get out.
        with suppress(TimeoutError, Unavailable, DatabaseCorrupt):
            async with asyncio.timeout(_READING_S):
                if (devices := await self.registry.all()) and not self._known_time_ms():
                    streams = self._store().streams
                    last = await streams.read_events(EventFilter(), None, 1, "backward", consistency="local")
                    self._last_event_us = max((event.epoch_us for event in last.events), default=0)
                await self._failures.update(devices)
        return self._failures

    def _now_us(self) -> int:
        """Return the time. Until the clock is set, that is no earlier than the store's last event."""
        wall_us = self._clock.wall().epoch_us
        return 1000 * self._known_time_ms() or max(
            self._last_event_us, wall_us if is_plausible(wall_us) else 0
        )

    async def findings(self, may_see: Callable[[str], bool]) -> list[Finding]:
        """Return a warning for each failing device, from the streams that pass `may_see`. Raises NotFound."""
        failures = await self.failures()
        now_us = self._now_us()
        warnings = (
            warning(name, [kind for kind in failures.of(name) if may_see(kind[0].stream_id)], now_us)
            for name in sorted(failures.devices)
        )
        return [*filter(None, warnings)]

    async def view(self, name: str, device: Device, failures: StoredFailures) -> RegisteredDevice:
        """Return the description of a device that is shown to administrators. Raises Unavailable."""
        marks = await load_marks(self._store(), name)
        contact = self._contacts[name]
        registered = await self.registry.load()
        now_us = self._now_us()
        failure_texts = [
            f"{timestamp(last.time_us(now_us))[:19]}Z: {last.text}" for last, *_ in failures.of(name)
        ]
        error = (
            "; ".join(filter(None, [contact.error or _problem_in(contact.report), *failure_texts])) or None
        )
        return RegisteredDevice(
            name=name,
            target=device.target,
            streams=device.streams,
            has_key=device.keys is not None,
            rotating=device.keys is not None and bool(device.keys.salt),
            version=contact.version,
            last_seen=None if contact.seen_us is None else timestamp(contact.seen_us),
            address=contact.address,
            last_error=registered.problem if name in registered.damaged else error,
            logs=[DeviceLog(mark.log, mark.hwm) for mark in marks.value.logs],
        )
