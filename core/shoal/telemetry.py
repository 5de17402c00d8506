"""Telemetry: named events with measurements and metadata, and handlers that can be attached and detached.

The name of an event is a tuple that begins with `shoal`. `EVENTS` lists the measurements and metadata of each event.
Durations are in nanoseconds, and `system_time` is in milliseconds since 1970. A handler is called on the thread where
the event happens, which may be a storage thread, so it must be fast. A handler that raises an error is detached, and
the error is logged. Only KeyboardInterrupt and SystemExit propagate.

    telemetry.attach("my-handler", [telemetry.STREAM_WRITE_STOP], handle, config=None)

An event without handlers costs one dictionary look-up. Call `enabled` before you compute expensive measurements.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from inspect import iscoroutinefunction
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, overload

from shoal.errors import AlreadyExists, InvalidRequest, NotFound

EventName = tuple[str, ...]
Values = Mapping[str, Any]
Handler = Callable[[EventName, Values, Values, Any], None]
"""Called with the event, its measurements, its metadata, and the `config` given to `attach`."""

STREAM_WRITE_START: Final = ("shoal", "stream", "write", "start")
STREAM_WRITE_STOP: Final = ("shoal", "stream", "write", "stop")
STREAM_WRITE_ERROR: Final = ("shoal", "stream", "write", "error")
STREAM_READ_START: Final = ("shoal", "stream", "read", "start")
STREAM_READ_STOP: Final = ("shoal", "stream", "read", "stop")
APPEND_ENDED: Final = ("shoal", "append", "ended")
"""Emitted once for an append, however many streams it writes to. `reason` is None if it succeeded."""
STORE_READ: Final = ("shoal", "store", "read")
"""Emitted for each page that is read across streams."""
SUBSCRIPTION_CREATED: Final = ("shoal", "subscription", "created")
SUBSCRIPTION_DELETED: Final = ("shoal", "subscription", "deleted")
SUBSCRIPTION_EVENT_DELIVERED: Final = ("shoal", "subscription", "event_delivered")
SNAPSHOT_CREATED: Final = ("shoal", "snapshot", "created")
SNAPSHOT_READ: Final = ("shoal", "snapshot", "read")
CLUSTER_NODE_UP: Final = ("shoal", "cluster", "node", "up")
CLUSTER_NODE_DOWN: Final = ("shoal", "cluster", "node", "down")
CLUSTER_LEADER_ELECTED: Final = ("shoal", "cluster", "leader", "elected")
CLUSTER_QUORUM_LOST: Final = ("shoal", "cluster", "quorum", "lost")
CLUSTER_QUORUM_RESTORED: Final = ("shoal", "cluster", "quorum", "restored")
CLUSTER_SPLIT_BRAIN_DETECTED: Final = ("shoal", "cluster", "split_brain", "detected")
STORE_STARTED: Final = ("shoal", "store", "started")
STORE_STOPPED: Final = ("shoal", "store", "stopped")
EMITTER_BROADCAST: Final = ("shoal", "emitter", "broadcast")
EMITTER_POOL_CREATED: Final = ("shoal", "emitter", "pool", "created")
JOURNAL_SYNCED: Final = ("shoal", "journal", "synced")
DATABASE_COMMITTED: Final = ("shoal", "database", "committed")
TASK_RESTARTED: Final = ("shoal", "task", "restarted")
TASK_FAILED: Final = ("shoal", "task", "failed")
HANDLER_FAILED: Final = ("shoal", "telemetry", "handler", "failed")


STREAM_WRITE: Final = frozenset({STREAM_WRITE_START, STREAM_WRITE_STOP, STREAM_WRITE_ERROR})
STREAM_READ: Final = frozenset({STREAM_READ_START, STREAM_READ_STOP})


class Declared(NamedTuple):
    """The keys that a telemetry event always carries, and the level at which the default handler logs the event."""

    measurements: tuple[str, ...]
    metadata: tuple[str, ...]
    level: int


_TIME: Final = ("system_time",)
_STREAM: Final = ("store_id", "stream_id")
_SNAPSHOT: Final = ("store_id", "stream_id", "version")
_SUBSCRIPTION: Final = ("store_id", "subscription_id")

EVENTS: Final[Mapping[EventName, Declared]] = {
    STREAM_WRITE_START: Declared(_TIME, (*_STREAM, "event_count", "expected_version"), logging.DEBUG),
    STREAM_WRITE_STOP: Declared(("duration", "event_count"), (*_STREAM, "new_version"), logging.DEBUG),
    STREAM_WRITE_ERROR: Declared(("duration",), (*_STREAM, "reason"), logging.DEBUG),
    STREAM_READ_START: Declared(_TIME, (*_STREAM, "start_version", "count", "direction"), logging.DEBUG),
    STREAM_READ_STOP: Declared(("duration", "event_count"), _STREAM, logging.DEBUG),
    APPEND_ENDED: Declared(("duration",), ("store_id", "reason"), logging.DEBUG),
    STORE_READ: Declared(("duration", "event_count"), ("store_id",), logging.DEBUG),
    SUBSCRIPTION_CREATED: Declared(
        _TIME, (*_SUBSCRIPTION, "type", "selector", "subscription_name"), logging.INFO
    ),
    SUBSCRIPTION_DELETED: Declared(_TIME, _SUBSCRIPTION, logging.INFO),
    SUBSCRIPTION_EVENT_DELIVERED: Declared(("count",), (*_SUBSCRIPTION, "topic"), logging.DEBUG),
    SNAPSHOT_CREATED: Declared(("duration", "size_bytes"), _SNAPSHOT, logging.DEBUG),
    SNAPSHOT_READ: Declared(("duration", "size_bytes"), _SNAPSHOT, logging.DEBUG),
    CLUSTER_NODE_UP: Declared(_TIME, ("store_id", "node", "member_count"), logging.INFO),
    CLUSTER_NODE_DOWN: Declared(_TIME, ("store_id", "node", "reason", "member_count"), logging.WARNING),
    CLUSTER_LEADER_ELECTED: Declared(_TIME, ("store_id", "leader", "previous_leader"), logging.INFO),
    CLUSTER_QUORUM_LOST: Declared(_TIME, ("store_id", "alive", "required"), logging.ERROR),
    CLUSTER_QUORUM_RESTORED: Declared(_TIME, ("store_id", "alive", "required"), logging.INFO),
    CLUSTER_SPLIT_BRAIN_DETECTED: Declared(_TIME, ("store_id", "nodes"), logging.ERROR),
    STORE_STARTED: Declared(_TIME, ("store_id", "mode", "data_dir"), logging.INFO),
    STORE_STOPPED: Declared(("system_time", "uptime_ms"), ("store_id", "reason"), logging.INFO),
    EMITTER_BROADCAST: Declared(("duration",), _SUBSCRIPTION, logging.DEBUG),
    EMITTER_POOL_CREATED: Declared(_TIME, (*_SUBSCRIPTION, "pool_size"), logging.INFO),
    JOURNAL_SYNCED: Declared(("duration", "size_bytes"), (), logging.DEBUG),
    DATABASE_COMMITTED: Declared(("duration", "row_count"), ("store_id",), logging.DEBUG),
    TASK_RESTARTED: Declared(("delay_ms", "attempt"), ("task", "reason"), logging.WARNING),
    TASK_FAILED: Declared(("attempt",), ("task", "reason"), logging.ERROR),
    HANDLER_FAILED: Declared(("count",), ("handler_id", "event", "reason"), logging.ERROR),
}

DEFAULT_HANDLER: Final = "shoal-default-handler"
_log: Final = logging.getLogger("shoal.telemetry")


class _Attached(NamedTuple):
    handler_id: str
    handle: Handler
    config: Any


_lock = threading.Lock()
_attached: dict[EventName, tuple[_Attached, ...]] = {}
"""The handlers by event. The tuples are immutable, so `emit` needs no lock."""


@overload
def attach(handler_id: str, events: Iterable[EventName] | None, fn: Handler, config: Any = None) -> None: ...
@overload
def attach(handler_id: str, events: Handler, fn: Any = None) -> None: ...
def attach(
    handler_id: str, events: Iterable[EventName] | Handler | None, fn: Any = None, config: Any = None
) -> None:
    """Register `fn` to be called for each of the telemetry `events`, or for all events if `events` is None.

    The short form `attach(handler_id, fn, config)` also registers `fn` for all events. Raises AlreadyExists, and
    InvalidRequest for an unknown event.
    """
    if callable(events):
        # This is the short form: `events` holds the handler, and `fn` holds a `config` that was passed by position.
        events, fn, config = None, events, config if fn is None else fn
    if not callable(fn) or iscoroutinefunction(fn):
        raise InvalidRequest("the handler must be a plain function, not `async def`", pointer="fn")
    names = tuple(EVENTS) if events is None else tuple(dict.fromkeys(map(tuple, events)))
    unknown = [name for name in names if name not in EVENTS]
    if unknown:
        raise InvalidRequest(f"unknown telemetry event {unknown[0]}", pointer="events")
    with _lock:
        if handler_id in _ids():
            raise AlreadyExists(f"telemetry handler {handler_id!r} is already attached: detach it first")
        # If `names` is empty, register under the unused name (), so that `detach` still finds the handler.
        for name in names or [()]:
            _attached[name] = (*_attached.get(name, ()), _Attached(handler_id, fn, config))


def detach(handler_id: str) -> None:
    """Detach a handler. Raises NotFound."""
    if not _detach(handler_id):
        raise NotFound(f"no telemetry handler {handler_id!r} is attached")


def _ids() -> set[str]:
    return {each.handler_id for handlers in _attached.values() for each in handlers}


def _detach(handler_id: str) -> bool:
    with _lock:
        found = handler_id in _ids()
        for name, handlers in list(_attached.items()):
            left = tuple(each for each in handlers if each.handler_id != handler_id)
            if left:
                _attached[name] = left
            else:
                del _attached[name]
    return found


def enabled(event: EventName) -> bool:
    """Whether `event` has a handler."""
    return event in _attached


def emit(event: EventName, measurements: Values, metadata: Values) -> None:
    """Call the handlers of `event`. A handler that raises is detached, and its error is logged.

    Only KeyboardInterrupt and SystemExit propagate.
    """
    handlers = _attached.get(event)
    if handlers is None:
        return
    for each in handlers:
        try:
            each.handle(event, measurements, metadata, each.config)
        except (KeyboardInterrupt, SystemExit):
            raise
        except BaseException as error:  # noqa: BLE001 - no error of a handler may make a write fail
            _report(each.handler_id, event, error)


def _report(handler_id: str, event: EventName, error: BaseException) -> None:
    if not _detach(handler_id):
        return  # another thread has already detached and reported this handler
    name = ".".join(event)
    _log.error("telemetry handler %r failed at %s and was detached", handler_id, name, exc_info=error)
    emit(HANDLER_FAILED, {"count": 1}, {"handler_id": handler_id, "event": name, "reason": repr(error)})


def system_time() -> int:
    """Return the milliseconds since 1970, for use as the `system_time` measurement."""
    return time.time_ns() // 1_000_000


def enabled_any(events: frozenset[EventName]) -> bool:
    """Whether one of `events` has a handler."""
    return not _attached.keys().isdisjoint(events)


class Span:
    """A context manager that emits `start` on entry, and `stop` or `error` with the duration on exit.

    - `metadata`: metadata for all three events.
    - `starting`: extra metadata for the `start` event only.
    - `measurements`, `result`: the `with` block can fill these with measurements and metadata for the `stop` event.

    If `error` is None, a failure emits nothing.
    """

    def __init__(
        self,
        start: EventName,
        stop: EventName,
        error: EventName | None,
        metadata: Values,
        starting: Values,
    ) -> None:
        self._start = start
        self._stop = stop
        self._error = error
        self._metadata = metadata
        self._starting = starting
        self.measurements: dict[str, Any] = {}
        self.result: dict[str, Any] = {}

    def __enter__(self) -> Self:
        if enabled(self._start):
            emit(self._start, {"system_time": system_time()}, {**self._metadata, **self._starting})
        self._begin_ns = time.monotonic_ns()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        duration = time.monotonic_ns() - self._begin_ns
        if error is None:
            if enabled(self._stop):
                measurements = {"duration": duration, **self.measurements}
                emit(self._stop, measurements, {**self._metadata, **self.result})
        elif self._error is not None:
            reason = getattr(error, "code", None) or type(error).__name__
            emit(self._error, {"duration": duration}, {**self._metadata, "reason": reason})


def span(
    start: EventName, stop: EventName, error: EventName | None, metadata: Values, **starting: Any
) -> Span:
    """Create a `Span`, the context manager that emits an operation's start, stop and error events."""
    return Span(start, stop, error, metadata, starting)


def attach_default_handler(logger: logging.Logger | None = None) -> None:
    """Attach a handler that writes telemetry events to `logger`. Raises AlreadyExists.

    The handler receives only the events whose log level is enabled at the time of this call.
    """
    target = _log if logger is None else logger
    wanted = [name for name, declared in EVENTS.items() if target.isEnabledFor(declared.level)]
    attach(DEFAULT_HANDLER, wanted, _log_event, target)


def detach_default_handler() -> None:
    """Stop logging events. Raises NotFound."""
    detach(DEFAULT_HANDLER)


def _log_event(event: EventName, measurements: Values, metadata: Values, target: logging.Logger) -> None:
    pairs = {**metadata, **measurements}
    text = " ".join(f"{name}={_shown(value)}" for name, value in pairs.items())
    target.log(EVENTS[event].level, "%s %s", ".".join(event[1:]), text, extra={"telemetry": pairs})


def _shown(value: Any) -> str:
    text = str(value)
    return text if text.isprintable() and " " not in text else repr(text)
