"""Reads the flash log of a device, without changing it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.features.devices import wire
from shoal.features.devices.events import read_event, recorded_quality
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.strict_json import check_json
from shoal.types import Limits
from shoal_host.mp.device_files import DeviceFiles, Folder
from shoal_host.mp.images import read_directory
from shoal_host.mp.serial_device import serial_device
from shoal_host.terminal.exits import NOT_FOUND, Failure
from shoal_mp import ota
from shoal_mp.log import Log

_DIRECTORY: Final = "log"


class LoggedEvent(msgspec.Struct, frozen=True):
    """An event from a device's log. `time_ms` is Unix time, or time since boot if `time_quality` is `unknown`."""

    seq: int
    time_ms: int
    time_quality: str
    stream_id: str | None
    event_type: str
    data: Any


class BadRecord(msgspec.Struct, frozen=True):
    """A log record that is not a valid event, or a gap of missing records that starts at `seq`."""

    seq: int
    error: str
    data_base64: bytes = b""


def read_log(source: Path, step: Callable[[str], None]) -> list[LoggedEvent | BadRecord]:
    """Return the log records from `source`: a serial port, a folder or a flash image. Raises Failure, OSError."""
    if source.is_dir():
        contents = _copy(Folder(source), step)
    elif source.is_file():
        contents = read_directory(source, _DIRECTORY)
    else:
        with serial_device(source) as device:
            device.wait_until_awake(step)
            contents = _copy(device, step)
    if not contents:
        raise Failure(
            f"{source} has no directory `log`: the client has not run there, or the flash is damaged",
            NOT_FOUND,
        )
    return list(_events(contents))


def records(directory: str) -> Iterator[tuple[int, bytes]]:
    """Yield (sequence number, payload) for every intact record in `directory`, without modifying the log."""
    log = Log(directory)
    for segment in log.read(0):
        for seq, _, _, start, end in segment:
            # Skip the record's header: two bytes of length, and four of CRC.
            yield seq, bytes(log.buffer[start + 6 : end])


def _copy(files: DeviceFiles, step: Callable[[str], None]) -> dict[str, bytes]:
    names = files.names(_DIRECTORY)
    contents = {}
    for number, name in enumerate(names, 1):
        step(f"reading file {number} of {len(names)}")
        if (content := files.read(f"{_DIRECTORY}/{name}")) is not None:  # None if deleted since the listing
            contents[name] = content
    return contents


def _events(contents: Mapping[str, bytes]) -> Iterator[LoggedEvent | BadRecord]:
    with TemporaryDirectory() as scratch:
        for name in filter(ota.is_file_name, contents):  # the device chose these names, so skip unsafe paths
            Path(scratch, name).write_bytes(contents[name])
        expected = None
        for seq, payload in records(scratch):
            if expected is not None and seq != expected:
                yield BadRecord(expected, f"the records {expected} to {seq - 1} are damaged or missing")
            yield _decode(seq, payload)
            expected = seq + 1


def _decode(seq: int, payload: bytes) -> LoggedEvent | BadRecord:
    try:
        event = read_event(payload)
        if event.format == wire.CBOR_FORMAT:
            data = decode_cbor(event.data, Limits())
        else:
            check_json(event.data, Limits())
            data = msgspec.Raw(event.data)
    except InvalidRequest as error:
        return BadRecord(seq, error.detail, payload)
    return LoggedEvent(seq, event.time_ms, recorded_quality(event), event.stream or None, event.type, data)
