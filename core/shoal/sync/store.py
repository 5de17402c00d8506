"""A store with blocking calls, and the functions that open one or connect to one."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from datetime import timedelta, tzinfo
from importlib import import_module
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any, Literal, Self, TypeVar, cast
from uuid import UUID

from shoal import client
from shoal.errors import ShuttingDown
from shoal.store import api
from shoal.store.api import Series
from shoal.store.api.decisions.command import Command
from shoal.store.api.decisions.fold import Calls, Fold
from shoal.store.api.decisions.states import RETRY_MS, S
from shoal.store.api.projections.catch_up import CatchUp
from shoal.store.api.projections.definition import TIMEOUT_MS, Projection
from shoal.store.api.projections.following import follow
from shoal.store.api.projections.runner import Runner
from shoal.sync.causation import Causation
from shoal.sync.link import Link
from shoal.sync.retention import Retention
from shoal.sync.streams import Snapshots, Streams
from shoal.sync.subscriptions import Subscriptions
from shoal.types import AggregateResult, Appended, Consistency, Moment, NewEventLike, Query

T = TypeVar("T")
Decision = Callable[[S], Sequence[NewEventLike]]
_NOT_PLAIN = "a decision for shoal.sync must be a function without `async`"


@api.documented_by(api.Store)
class Store:
    """A store with blocking calls. It is closed by `with` or `close`, or once it and its parts are dropped."""

    def __init__(self, make: Callable[[], AbstractAsyncContextManager[api.Store]]) -> None:
        self._loop = Link(make)
        self.name = self._store.name
        self.streams = Streams(self._loop, self._loop.part("streams"))
        self.snapshots = Snapshots(self._loop, self._loop.part("snapshots"))
        self.subscriptions = Subscriptions(self._loop, self._loop.part("subscriptions"))

    @property
    def _store(self) -> api.Store:
        return self._loop.store

    @property
    def history(self) -> str:
        return self._store.history

    @property
    def retention(self) -> Retention:
        return Retention(self._loop, self._loop.part("retention"))

    @property
    def causation(self) -> Causation:
        return Causation(self._loop, self._loop.part("causation"))

    def load(self, source: str | Query, state: type[S], *, allow_removed: bool = False) -> S:
        return _on_this_thread(Fold(self._calls(), source, state, allow_removed=allow_removed).catch_up())

    def decide(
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
        fold = Fold(self._calls(), stream_id if query is None else query, state, allow_removed=allow_removed)
        try:
            return _on_this_thread(
                Command(self._store, fold, stream_id, command_id).run(decision, timeout_ms)
            )
        except RuntimeError as error:  # asyncio says only that there is no running event loop.
            if iscoroutinefunction(decision):
                error.add_note(_NOT_PLAIN)
            raise

    def project(
        self,
        projection: Projection[Any],
        *,
        timeout_ms: int | None = TIMEOUT_MS,
        discard_tables: bool = False,
    ) -> int:
        catch_up = CatchUp(self._runner(), projection, timeout_ms, discard_tables=discard_tables)
        return _on_this_thread(catch_up.run())

    def follow(self, projection: Projection[Any]) -> None:
        with suppress(ShuttingDown):
            _on_this_thread(follow(self._runner(), projection, lambda: not self._loop.thread.is_usable))

    def _calls(self) -> Calls:
        return Calls(self._store.streams, self._store.snapshots, self._send)

    def _runner(self) -> Runner:
        return Runner(self._store, self._send, _at_once)

    async def _send(self, call: Coroutine[Any, Any, T]) -> T:
        return self._loop.call(call)

    def aggregate(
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
        return self._loop.call(
            self._store.aggregate(
                stream_id,
                finalize=finalize,
                fold=fold,
                at=at,
                until=until,
                consistency=consistency,
                exact=exact,
            )
        )

    def series(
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
        return self._loop.call(
            self._store.series(
                stream,
                field,
                since=since,
                until=until,
                every=every,
                zone=zone,
                offset=offset,
                increase=increase,
                time_mean=time_mean,
                consistency=consistency,
                allow_sample=allow_sample,
            )
        )

    def close(self) -> None:
        """Close the store, and end the calls on which other threads are blocked. Closing twice is harmless.

        The store is normally closed by the time this method returns. If the garbage collector calls the method on one
        of the store's own threads, the method returns at once, and the store closes soon afterwards.
        """
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()


async def _at_once(work: Callable[[], T]) -> T:
    return work()


def _on_this_thread(steps: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that needs no event loop, because all its calls block."""
    try:
        steps.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    steps.close()
    raise TypeError(_NOT_PLAIN)


def open(name: str = "main", data_dir: str | Path = "./shoal-data", **overrides: Any) -> Store:  # noqa: A001 - the name that users expect
    """Open a store in this process and return it, with blocking calls. The arguments are those of `shoal.open`.

    Use the store with `with`, or call `close`. Raises ConfigError, and DataDirLocked if the directory is in use.
    """
    import shoal

    return Store(lambda: shoal.open(name, data_dir, **overrides))


def connect(*urls: str, **options: Any) -> Store:
    """Return a client for a remote store, with blocking calls. The arguments are those of `shoal.connect`.

    Use the store with `with`, or call `close`. It also works in a forked child, where it opens new connections. Raises
    ConfigError.
    """
    # A child that is forked while the store's thread imports a module would wait forever for that import.
    for module in ("encodings.idna", "shoal.system.resolver", "aiohttp"):
        import_module(module)
    return Store(lambda: client.connect(*urls, **options))
