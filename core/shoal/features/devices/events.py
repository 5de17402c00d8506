"""Converts a device's log records to events. Even an invalid record yields an event, so it cannot block the log."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import groupby
from typing import Any, Final, NamedTuple

import msgspec

from shoal.base.wildcard import compile_wildcard
from shoal.errors import InvalidRequest
from shoal.features.devices import wire
from shoal.features.devices.log_progress import Notice
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.device_numbers import plain_numbers
from shoal.model.encoding.names import SYSTEM_PREFIX, check_event_type, check_writable_stream_id
from shoal.model.encoding.strict_json import check_json
from shoal.model.machine.commands import TimedEvent, TimedWrite
from shoal.model.time.event_time import FIRST_US, JUMP_US, LAST_US
from shoal.types import ANY_VERSION, CBOR, Event, Limits

_encode: Final = msgspec.json.encode


class Uploader(NamedTuple):
    """The device, log and request from which records came.

    The device may write to `own_stream`, and to any stream that matches a pattern in `streams`.
    """

    device: str
    streams: Sequence[str]
    log: str
    request: wire.Request
    node_ms: int
    """The node's time when the request arrived, or 0 if the node does not know the time."""
    report: wire.Report = wire.Report()
    """The device's latest status report for the clock that produced the timestamps in `request`."""

    @property
    def own_stream(self) -> str:
        """The stream that the device may always write."""
        return f"device-{self.device}"

    def event_id(self, log: str, seq: int) -> str:
        """Return the event id for record `seq` of the device's log `log`."""
        return f"{self.device}/{log}/{seq}"


class Draft(NamedTuple):
    """An event that has no id yet.

    `record` is the device's log record that the event comes from. It is None if the node itself created the event, as a
    `Notice`.
    """

    record: wire.Record | None
    stream: str
    type: str
    data: bytes
    metadata: dict[str, Any]
    content_type: str | None = None
    occurred_us: int | None = None

    def is_stored_as(self, event: Event) -> bool:
        """Return whether the stored `event` was made from the same device record as this not yet stored event.

        Timestamps are ignored, because they vary between retries.
        """
        # Normalise the stored numbers before comparing, because older releases stored them as they were sent.
        data = plain_numbers(event.data_raw, cbor=self.content_type == CBOR)
        same = (event.stream_id, event.event_type, data) == (self.stream, self.type, self.data)
        return same and (event.metadata or {}).get("crc") == self.metadata["crc"]


class Drafter:
    """Converts the records in one device request to events that are ready to be stored (`Draft` objects).

    `tombstoned` lists the streams known to be permanently deleted.
    """

    def __init__(self, source: Uploader, limits: Limits, tombstoned: Collection[str] = ()) -> None:
        self._source = source
        self._limits = limits
        self._tombstoned = tombstoned
        self._own = own = source.own_stream
        self._allowed = [compile_wildcard(pattern) for pattern in (own, *source.streams)]
        # If the device's own stream is permanently deleted, store its reports in a system stream, which no client can
        # delete.
        self._reports = SYSTEM_PREFIX + own if own in tombstoned else own

    def of_notice(self, notice: Notice) -> Draft:
        """Convert a notice about a device into an event that is ready to be appended."""
        return Draft(None, self._reports, notice.type, _encode(notice.data), {"device": self._source.device})

    def of_record(self, record: wire.Record) -> Draft:
        """Convert a record from a microcontroller's log into an event that is ready to be appended.

        An invalid record becomes a `device.rejected` event that contains the raw bytes.
        """
        metadata = {"device": self._source.device, "crc": record.crc}
        try:
            sent = read_event(record.payload)
            self._check(sent)
        except InvalidRequest as error:
            data = _encode({"reason": error.detail, "raw": record.payload})
            return Draft(record, self._reports, "device.rejected", data, metadata)
        occurred_us, metadata["time_quality"] = _time_of(sent, self._source)
        if occurred_us is None:
            metadata |= {"clock": sent.clock, "time_ms": sent.time_ms}
        content_type = CBOR if sent.format == wire.CBOR_FORMAT else None
        return Draft(
            record, sent.stream or self._own, sent.type, sent.data, metadata, content_type, occurred_us
        )

    def _check(self, sent: wire.Payload) -> None:
        stream = sent.stream or self._own
        check_writable_stream_id(stream, self._limits)
        if not any(allows(stream) for allows in self._allowed):
            raise InvalidRequest(
                f"the device may not write to {stream!r}: add the stream to its registration"
            )
        if stream in self._tombstoned:
            raise InvalidRequest(f"stream {stream!r} was deleted permanently")
        check_event_type(sent.type, self._limits)
        check_data = decode_cbor if sent.format == wire.CBOR_FORMAT else check_json
        check_data(sent.data, self._limits)


def read_event(payload: bytes) -> wire.Payload:
    """Decode the event in a device's log record, and convert its numbers to the form that the store keeps.

    Raises InvalidRequest.
    """
    sent = wire.decode_payload(payload)
    return sent._replace(data=plain_numbers(sent.data, cbor=sent.format == wire.CBOR_FORMAT))


def recorded_quality(sent: wire.Payload) -> str:
    """Return the time quality to store with a device's event.

    If the device reports "unknown" but its timestamp is a plausible date, the result is "estimated". Such a timestamp
    shows that a node once set the device's clock.
    """
    quality = wire.QUALITIES[sent.quality]
    return "estimated" if quality == "unknown" and FIRST_US <= sent.time_ms * 1000 <= LAST_US else quality


def _time_of(sent: wire.Payload, source: Uploader) -> tuple[int | None, str]:
    """Return the event's time in microseconds (None if unknown or implausible) and its `time_quality`."""
    time_ms = sent.time_ms
    quality = recorded_quality(sent)
    # `clock` is the id of a device's clock. If the request was timed by the same clock as the event, comparing the
    # request's time with the node's shows how far off that clock is.
    if quality in {"unknown", "estimated"} and sent.clock == source.request.clock and source.node_ms:
        time_ms, quality = _converted(time_ms, source.node_ms - source.request.now_ms, source.report)
    if quality == "unknown":
        return None, quality
    # An event may be dated at most a day (`JUMP_US`) after the node's time.
    latest_us = source.node_ms * 1000 + JUMP_US if source.node_ms else LAST_US
    return (time_ms * 1000, quality) if FIRST_US <= time_ms * 1000 <= latest_us else (None, "implausible")


def _converted(clock_ms: int, behind_ms: int, report: wire.Report) -> tuple[int, str]:
    """Convert the device timestamp `clock_ms` to Unix time, and return the result with its quality.

    `behind_ms` is how far the device's clock is now behind the node's clock. The quality is "node" if that offset
    applies to the timestamp, and "estimated" if the timestamp predates the device's latest start.
    """
    # `start_ms` is what the device's clock read when it last woke or started. The clock is exact while the device is
    # awake, but drifts during sleep.
    if not report.start_ms or clock_ms >= report.start_ms:
        return clock_ms + behind_ms, "node"
    # The clock was right when it was set at `set_ms`, and had its whole error by `start_ms`. Interpolate between them.
    if 0 < report.set_ms <= clock_ms:
        behind_ms = behind_ms * (clock_ms - report.set_ms) // (report.start_ms - report.set_ms)
    return clock_ms + behind_ms, "estimated"


def writes_of(
    drafts: Iterable[Draft], source: Uploader, id_conflicts: Collection[str], new_id: Callable[[], bytes]
) -> list[TimedWrite]:
    """Convert a device's draft events to writes, keeping the order of the device's log.

    An event's id is normally derived from its record in that log. In the streams listed in `id_conflicts`, other events
    already have the derived ids. Events for those streams get a new id, and keep the derived id in their metadata.
    """

    def event_of(draft: Draft) -> TimedEvent:
        derived = None if draft.record is None else source.event_id(source.log, draft.record.seq)
        metadata = draft.metadata
        if derived is not None and draft.stream in id_conflicts:
            derived, metadata = None, metadata | {"record": derived}
        content = (draft.type, draft.data, draft.content_type, _encode(metadata))
        # The second argument (`own_id`) makes the store check the id for duplicates, which a new id cannot have.
        return TimedEvent(derived or new_id(), derived is not None, *content, occurred_us=draft.occurred_us)

    runs = groupby(drafts, lambda draft: draft.stream)
    return [TimedWrite(stream, ANY_VERSION, [*map(event_of, run)]) for stream, run in runs]
