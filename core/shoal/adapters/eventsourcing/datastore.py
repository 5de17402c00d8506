"""Connects an `eventsourcing` application to a shoal store, and translates shoal's errors for that library."""

from __future__ import annotations

import logging
import weakref
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from eventsourcing import persistence
from eventsourcing.utils import Environment
from msgspec.structs import replace

from shoal import errors, sync
from shoal.adapters.eventsourcing.shared_stores import SharedStores
from shoal.client.environment import token_of, urls_of
from shoal.model.lost import LOST_STREAM
from shoal.model.reads.query import compile_filter
from shoal.types import CaughtUp, Event, EventFilter, Limits

_PAGE_EVENTS: Final = 1_000
_AHEAD: Final = (
    "a follower continues after position %d, but the store ends at %d, so the follower will skip new events: if the "
    "store was restored, rebuild the follower's view and its tracking records"
)
_SHARED: Final = SharedStores()

_log = logging.getLogger("shoal.adapters.eventsourcing")


class SettingsError(persistence.InfrastructureFactoryError, OSError):
    """A setting is missing or wrong. It subclasses OSError, which `eventsourcing` itself raises for bad settings."""


@contextmanager
def _library_errors() -> Iterator[None]:
    """Convert shoal's errors to the `eventsourcing` library's exceptions, with the original as `__cause__`."""
    try:
        yield
    except (errors.WrongExpectedVersion, errors.ConditionFailed, errors.StreamTombstoned) as error:
        raise persistence.IntegrityError(str(error)) from error
    except (errors.InvalidRequest, errors.BeginningRemoved) as error:
        raise persistence.DataError(str(error)) from error
    except errors.ConfigError as error:
        raise SettingsError(str(error)) from error
    except errors.OtherProcess as error:
        raise persistence.ProgrammingError(str(error)) from error
    except errors.InternalError as error:
        raise persistence.InternalError(str(error)) from error
    except errors.ShoalError as error:
        raise persistence.OperationalError(str(error)) from error


def _alternatives(env: Environment, *names: str) -> dict[str, str]:
    """Return the value of each setting in `names` that is set.

    A setting's name may be prefixed with the application's name. If any of these settings is given in that form, only
    the prefixed settings are used.
    """
    # `create_keys` gives the prefixed name, then the plain one. `dict.get` reads just one; `env.get` tries both.
    for keys in zip(*map(env.create_keys, names), strict=True):
        values = [dict.get(env, key) for key in keys]
        if any(value is not None for value in values):
            return {name: value for name, value in zip(names, values, strict=True) if value}
    return {}


def _location(env: Environment) -> tuple[Hashable, Callable[[], sync.Store]]:
    """Return a key that identifies the store of `env`, and a function that opens it."""
    name = env.get("SHOAL_STORE") or "main"
    place = _alternatives(env, "SHOAL_URL", "SHOAL_DATA_DIR")
    if len(place) != 1:
        raise SettingsError(
            f"set either SHOAL_URL (a running node) or SHOAL_DATA_DIR (a store in this process) for {env.name!r}: "
            + ("both are set, so remove one or make it empty" if place else "neither is set")
        )
    if "SHOAL_DATA_DIR" in place:
        directory = Path(place["SHOAL_DATA_DIR"]).expanduser().resolve()
        return (directory, name), partial(sync.open, name, directory)
    urls = urls_of(place)
    ca_file = env.get("SHOAL_CA_FILE") or None
    token = token_of(_alternatives(env, "SHOAL_TOKEN", "SHOAL_TOKEN_FILE"))
    connect = partial(sync.connect, *urls, store=name, token=token, ca_file=ca_file)
    return (urls, name, token, ca_file), connect


def _split(selection: EventFilter) -> tuple[EventFilter, Callable[[Event], bool]]:
    """Split `selection` into a filter to send to the node, and a predicate to apply locally.

    The node might refuse the whole selection: it limits the number of event types, and does not accept a stream pattern
    together with a query.
    """
    types = selection.types if len(selection.types) <= Limits().query_items else ()
    rest = compile_filter(EventFilter(selection.types, stream_pattern=selection.stream_pattern))
    sent = replace(selection, types=types, stream_pattern=None)
    in_stream = compile_filter(EventFilter(stream_pattern=selection.stream_pattern))

    def selects(event: Event) -> bool:
        # This placeholder stands for a destroyed event, which may have had any type. If it is in `LOST_STREAM`, the
        # event may also have been in any stream.
        if event.lost:
            return event.stream_id == LOST_STREAM or in_stream(event.stream_id, event.event_type, ())
        return rest(event.stream_id, event.event_type, ())

    return sent, selects


class Datastore:
    """One application's handle on a store. The store is released by `close`, or by garbage collection of the handle."""

    def __init__(self, env: Environment) -> None:
        with _library_errors():
            self._store = _SHARED.acquire(*_location(env))
        self._tails: dict[sync.Tail, Callable[[Event], bool]] = {}
        """Maps each open tail to the predicate that its events must still pass here (see `_split`)."""
        self._reported = deque[int](maxlen=64)  # A follower asks for the same position again and again.
        # Release the store on garbage collection too. The library's ProjectionRunner never closes its view's datastore.
        self._release = weakref.finalize(self, _SHARED.release, self._store)

    @contextmanager
    def use(self) -> Iterator[sync.Store]:
        """Yield the store. Errors from shoal are re-raised as exceptions of the `eventsourcing` library."""
        if not self._release.alive:
            raise persistence.InterfaceError("the application is closed; construct it again")
        with _library_errors():
            yield self._store

    def last_position(self, selection: EventFilter) -> int | None:
        """Return the position of the last selected event, or None if there is none."""
        before = None
        with self.use() as store:
            while True:
                page = store.streams.read_events(selection, before, 1, "backward")
                if page.events or page.next <= 1:
                    return page.events[0].position if page.events else None
                before = page.next

    def read(
        self, selection: EventFilter, after: int, stop: int | None, limit: int | None
    ) -> Iterator[Event]:
        """Yield up to `limit` selected events, after position `after` and up to position `stop`."""
        sent, selects = _split(selection)
        # A position after `stop` is read too, because only the read shows that a follower is ahead of the store.
        while (limit is None or limit > 0) and after != stop:
            with self.use() as store:
                try:
                    page = store.streams.read_events(sent, after, min(limit or _PAGE_EVENTS, _PAGE_EVENTS))
                except errors.InvalidRequest as error:
                    # The error has the fact `head` if `after` is beyond the store's last position.
                    if "head" not in error.facts:
                        raise
                    # The library expects an empty page here, so this cannot be an error.
                    if after not in self._reported:
                        self._reported.append(after)
                        _log.warning(_AHEAD, after, error.facts["head"])
                    return
            stop = page.head if stop is None else min(stop, page.head)
            events = [event for event in page.events if event.position <= stop and selects(event)]
            yield from events
            after = min(page.next, stop)
            limit = None if limit is None else limit - len(events)

    def subscribe(self, selection: EventFilter, after: int | None) -> sync.Tail:
        """Start to follow the selected events after position `after`. Pass the result to `receive`."""
        sent, selects = _split(selection)
        # `_split` may remove the stream pattern, because some reads do not accept one. `tail` always does, so put the
        # pattern back. The node then sends only this application's events.
        sent = replace(sent, stream_pattern=selection.stream_pattern)
        with self.use() as store:
            tail = store.streams.tail(sent, max(after or 0, 0))
        self._tails[tail] = selects
        return tail

    def receive(self, tail: sync.Tail) -> Event:
        """Wait for the next event of `tail`. Raises StopIteration after `unsubscribe` or `close`."""
        with _library_errors():
            try:
                while selects := self._tails.get(tail):
                    if not isinstance(item := next(tail), CaughtUp) and selects(item):
                        return item
            except errors.ShuttingDown:
                if tail in self._tails:
                    raise
        raise StopIteration

    def unsubscribe(self, tail: sync.Tail) -> None:
        """Close `tail`, even while another thread waits in `receive`."""
        if self._tails.pop(tail, None):
            tail.close()

    def close(self) -> None:
        """Stop the subscriptions, and close the store unless another application uses it."""
        for tail in list(self._tails):
            self.unsubscribe(tail)
        with _library_errors():
            self._release()
