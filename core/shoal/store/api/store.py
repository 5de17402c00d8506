"""The interface of a whole store, which leads to the interfaces of its parts."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta, tzinfo
from typing import Any, Literal, Protocol, Self, TypeVar
from uuid import UUID

from shoal.store.api.decisions.states import RETRY_MS, Decision, S
from shoal.store.api.projections.definition import TIMEOUT_MS, Projection
from shoal.store.api.retention import Retention
from shoal.store.api.series import Series
from shoal.store.api.snapshots import Snapshots
from shoal.store.api.streams import Streams
from shoal.store.api.subscriptions import Subscriptions
from shoal.store.common.beginnings import FirstEvent, RemovedPage, Start
from shoal.store.common.causation_api import Causation
from shoal.store.common.imports import Batch, Placed
from shoal.store.common.projection_reports import ProjectionReport
from shoal.types import (
    AggregateResult,
    Appended,
    Consistency,
    Moment,
    Query,
)

_Class = TypeVar("_Class", bound=type)


class Store(Protocol):
    """An event store, to be used with `async with`. Closing refuses new calls and loses no acknowledged event."""

    @property
    def name(self) -> str:
        """The store's name."""

    @property
    def history(self) -> str:
        """The id of the store's event history. A saved position is valid only under the same id, so save both.

        A new history begins whenever the store may have lost acknowledged events: when it is restored from a backup,
        recovered on a single node, or dropped and created again. A remote store keeps its first id, and has "" before.
        """

    @property
    def streams(self) -> Streams:
        """The operations on streams: append, read, tail, delete and scavenge."""

    @property
    def snapshots(self) -> Snapshots:
        """The operations on snapshots, which are saved states of aggregates."""

    @property
    def subscriptions(self) -> Subscriptions:
        """The operations on persistent subscriptions."""

    @property
    def retention(self) -> Retention:
        """The policies that remove old events automatically."""

    @property
    def causation(self) -> Causation:
        """The causes, effects and correlations of events."""

    async def load(self, source: str | Query, state: type[S], *, allow_removed: bool = False) -> S:
        """Return an instance of the class `state` to which all events of a stream or a query were applied.

        `state()` makes the initial state, and its method `apply(event)` changes it. A stream that does not exist has
        the initial state. If the class has a `snapshot_revision`, a stream is read from the latest snapshot that
        `decide` has saved for the same class name, revision, fields and defaults.

        Raises BeginningRemoved if events were removed that no such snapshot covers, unless the classmethod
        `upgrade(snapshot)` returns the state for another snapshot. Raises EventsLost if damage has destroyed an event,
        and StreamTombstoned. With `allow_removed`, the remaining events are applied, and only lost ones warn.
        """
        from shoal.store.api.decisions.fold import Calls, Fold  # late, because a node never needs it

        calls = Calls(self.streams, self.snapshots)
        return await Fold(calls, source, state, allow_removed=allow_removed).catch_up()

    async def decide(
        self,
        stream_id: str,
        state: type[S],
        decision: Decision[S],
        *,
        command_id: str | int | UUID | None = None,
        query: Query | None = None,
        allow_removed: bool = False,
        timeout_ms: int = RETRY_MS,
    ) -> Appended:
        """Load a stream's state as `load` does, and append the list of events that `decision(state)` returns.

        If another writer was faster, `decision` is called again with the new state, so it should have no other
        effects. It refuses a command by raising an exception, and stores nothing by returning `[]`. The new events are
        first applied to a copy of the state, and are stored only if that succeeds and their classes can read them.

        - `command_id` becomes the id of the last event. If the stream has it already, `decision` is not called, and
          the earlier result is returned as a `duplicate`. Pass it if the command may be sent again.
        - With `query`, the state comes from that query's events in all streams, and any new match is a conflict.
        - After a conflict, the store's calls take turns. At `timeout_ms`, a call raises its last WrongExpectedVersion
          or ConditionFailed.

        Also raises the errors of `load` and of `streams.append`.
        """
        from shoal.store.api.decisions.command import Command  # late, because a node never needs it
        from shoal.store.api.decisions.fold import Calls, Fold

        calls = Calls(self.streams, self.snapshots)
        fold = Fold(calls, stream_id if query is None else query, state, allow_removed=allow_removed)
        return await Command(self, fold, stream_id, command_id).run(decision, timeout_ms)

    async def project(
        self,
        projection: Projection[Any],
        *,
        timeout_ms: int | None = TIMEOUT_MS,
        discard_tables: bool = False,
    ) -> int:
        """Apply every event that was acknowledged before this call to the tables, and return the position reached.

        Any number of tasks, threads and processes may call this and `follow` at once. Each event counts once and in
        order, and an append becomes visible as a whole. A higher revision rebuilds the tables, but only if the store
        still has all the events in them. After a restore, the tables continue if the backup has their position.
        `discard_tables` rebuilds them in any case. This call writes nothing to the store.

        Raises the errors of the node, the database and `apply`, and also OtherRevision, OtherHistory, BeginningRemoved
        and EventsLost. After `timeout_ms`, no further batch begins, and Timeout is raised. Applied batches are kept.
        A wait for a lock ends then too, with the database's error.
        """
        from shoal.store.api.projections.catch_up import CatchUp  # a node runs no projection
        from shoal.store.api.projections.runner import Runner

        return await CatchUp(Runner(self), projection, timeout_ms, discard_tables=discard_tables).run()

    async def follow(self, projection: Projection[Any]) -> None:
        """Keep the tables up to date until this is cancelled, or until a blocking store is closed.

        Raises OtherHistory, BeginningRemoved, EventsLost and ConfigError, and ShuttingDown if an async store is closed.
        Any other failure is retried, and the logger `shoal.projections` reports it at once and then every minute.

        The position goes to the subscription `$projection:NAME`, by which the node reports a stall. That needs feature
        level 9, and a token that may append to all streams.
        """
        from shoal.store.api.projections.following import follow
        from shoal.store.api.projections.runner import Runner

        await follow(Runner(self), projection, self._is_closed)

    def _is_closed(self) -> bool:
        return False

    async def _report_projection(self, name: str, report: ProjectionReport, history: str) -> None:
        """Tell the node how far a projection has come in `history`."""

    async def _starts(self, firsts: Sequence[FirstEvent], consistency: Consistency | None) -> list[Start]:
        """Tell exports and projections how up to `MOST_STREAMS` streams begin. The answer may end after any stream."""

    async def _removed(self, after: str, consistency: Consistency | None) -> RemovedPage:
        """Tell an export what was removed, from "" on. Raises Forbidden."""

    async def _import(self, batch: Batch) -> Placed:
        """Store a batch of an import."""

    async def aggregate(
        self,
        stream_id: str,
        *,
        finalize: bool = True,
        fold: Literal["left", "right"] = "left",
        at: int | None = None,
        until: Moment | None = None,
        consistency: Consistency | None = None,
        exact: bool = False,
    ) -> AggregateResult:
        """Fold the events of a stream up to version `at` into one state, starting from the latest usable snapshot.

        The rules are those of `shoal.aggregator`. `finalize=False` keeps the `Sum` and `Overwrite` tags in the state,
        and `fold="right"` folds from the last event to the first. With `until`, only the events that had happened by
        then are folded, and NotFound is raised if there are none. With `exact`, numbers are added as decimals, so that
        0.1 + 0.2 is 0.3, and numbers that a float would round are returned as `Decimal`.

        Raises StreamNotFound, StreamTombstoned, and BeginningRemoved or EventsLost if required events are missing.
        Raises InvalidRequest, with the fact `version`, at a `$sum` that cannot be added.
        """

    async def series(
        self,
        stream: str,
        field: str,
        *,
        since: Moment | None = None,
        until: Moment | None = None,
        every: str | timedelta | None = None,
        zone: str | tzinfo | None = None,
        offset: str | timedelta | None = None,
        increase: bool = False,
        time_mean: bool = False,
        consistency: Consistency | None = None,
        allow_sample: bool = False,
    ) -> Series:
        """Return the minimum, maximum, mean, count and last value of a numeric field for each interval of time.

        `field` is a dotted path into the events' data, or a JSON pointer. `since` and `until` default to the first and
        the last value. Roll-ups stand in for removed events. A stream that does not exist has no points.

        - `every` is a multiple of `m`, `h`, `d`, `w` or `mo`, such as "15m", or a timedelta. It gives intervals of the
          calendar, at most 50,000. Without it, the range is divided into 200 intervals.
        - `zone` is the time zone of that calendar (default: UTC): a name such as "Europe/Berlin", a ZoneInfo, or a
          `datetime.timezone`.
        - `offset` moves the start of each interval on the zone's clock: "6h", "5h45m", "-2h", or a timedelta. With
          `every="8h"`, "6h" gives shifts that begin at 06:00, 14:00 and 22:00.
        - `increase` adds to each point how much a counter grew in the interval, and whether that assumes a `reset`.
        - `time_mean` adds the mean in which each value counts until the next reading, and for 25 hours at most.

        The first request for a long series builds its summaries. An embedded store waits for them, and a remote store
        asks again for 5 seconds, or for its `timeout_ms`. If the result is still only a sample, the call raises
        Timeout. With `allow_sample`, it returns the sample, which has `sampled` set. Raises InvalidRequest.
        """
        # A body keeps the classes valid that implemented this interface before it had the method.
        message = f"{type(self).__name__} does not implement series"
        raise NotImplementedError(message)

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *exc: object) -> None: ...


def documented_by(interface: type) -> Callable[[_Class], _Class]:
    """Return a decorator that copies missing docstrings from `interface` to a class that cannot inherit from it."""

    def decorate(cls: _Class) -> _Class:
        for name, member in vars(cls).items():
            if not name.startswith("_") and member.__doc__ is None:
                member.__doc__ = getattr(interface, name).__doc__
        return cls

    return decorate
