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
from shoal.model.reads.query import compile_filter
from shoal.types import CaughtUp, Event, EventFilter, EventsPage, Limits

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

    The node might refuse the whole selection, because it limits the number of event types.
    """
    types = selection.types if len(selection.types) <= Limits().query_items else ()
    rest = compile_filter(EventFilter(selection.types))
    # A placeholder stands for a destroyed event, which may have had any type.
    return replace(
        selection, types=types
    ), lambda event: event.lost or rest(event.stream_id, event.event_type, ())


def _require_no_gap(page: EventsPage, after: int) -> None:
    """Raise BeginningRemoved if events were removed. Even a read from the beginning is meant to get them all."""
    if last := page.removed_through:
        raise errors.BeginningRemoved(
            detail=f"retention or scavenging has removed events of the application after position {after}: if the "
            f"remaining events are enough, continue after position {last}",
            position=last,
        )


class Datastore:
    """One application's handle on a store. The store is released by `close`, or by garbage collection of the handle."""

    def __init__(self, env: Environment) -> None:
        with _library_errors():
            self._store = _SHARED.acquire(*_location(env))
        self._tails: dict[sync.Tail, Callable[[Event], bool]] = {}
        """Maps each open tail to the predicate that its events must still pass here (see `_split`)."""
        self._unchecked: dict[sync.Tail, EventFilter] = {}
        """The selections of the tails from the beginning that have yet to start. Such a tail accepts earlier gaps."""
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
                _require_no_gap(page, after)
            stop = page.head if stop is None else min(stop, page.head)
            events = [event for event in page.events if event.position <= stop and selects(event)]
            yield from events
            after = min(page.next, stop)
            limit = None if limit is None else limit - len(events)

    def subscribe(self, selection: EventFilter, after: int | None) -> sync.Tail:
        """Start to follow the selected events after position `after`. Pass the result to `receive`."""
        sent, selects = _split(selection)
        with self.use() as store:
            tail = store.streams.tail(sent, max(after or 0, 0))
        if not after or after < 0:
            self._unchecked[tail] = sent
        self._tails[tail] = selects
        return tail

    def receive(self, tail: sync.Tail) -> Event:
        """Wait for the next event of `tail`. Raises StopIteration after `unsubscribe` or `close`."""
        with _library_errors():
            try:
                while selects := self._tails.get(tail):
                    item = next(tail)
                    if (selection := self._unchecked.get(tail)) is not None:
                        _require_no_gap(self._store.streams.read_events(selection, 0, 1), 0)
                        self._unchecked.pop(tail, None)
                    if not isinstance(item, CaughtUp) and selects(item):
                        return item
            except errors.ShuttingDown:
                if tail in self._tails:
                    raise
        raise StopIteration

    def unsubscribe(self, tail: sync.Tail) -> None:
        """Close `tail`, even while another thread waits in `receive`."""
        self._unchecked.pop(tail, None)
        if self._tails.pop(tail, None):
            tail.close()

    def close(self) -> None:
        """Stop the subscriptions, and close the store unless another application uses it."""
        for tail in list(self._tails):
            self.unsubscribe(tail)
        with _library_errors():
            self._release()
