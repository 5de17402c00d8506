"""Runs reads outside the event loop, on a store's read-only connections or on the writer's connection.

A read is interrupted at the store's timeout, so that no reader pins the WAL for long.

A few slots limit how many *heavy* (slow or large) reads run at once. This bounds memory and leaves threads for light
reads. When all slots are taken, a new read first runs without a slot, under small time and size limits. If the read
exceeds those limits, it waits for a slot and runs again.

The reads of a task with a `ReadMemory` account work in the same way. If the account cannot reserve memory at once, the
read first runs under a small size limit, and waits for memory only if it exceeds that limit.
"""

# An *account* belongs to a task, and reserves memory for each of its reads before the rows are loaded. A query reads a
# *page* if one of its arguments is a `Bounds`, which has a range of positions, and limits on rows and bytes.

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar, TypeVarTuple, cast

import apsw

from shoal.errors import DatabaseCorrupt, NotFound, ShoalError, ShuttingDown, Timeout
from shoal.model.machine.sizes import row_bytes
from shoal.storage.disk.workers import Submits, Worker, run_job
from shoal.storage.engine.damage import Damage, Kind, is_corrupt
from shoal.storage.engine.damaged_reads import NoPlaceForAppend, Part, Unreadable, read_checked
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.soundness import Misleading
from shoal.storage.engine.sql_view import fetch_one
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.queries import queries
from shoal.storage.tables.database import open_connection, read_transaction
from shoal.store.common.copying import COPYING
from shoal.store.common.ports import Bounds, Hit, Need, ReadSet, Search
from shoal.store.common.read_memory import current_account

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
READER_CACHE_BYTES = 512 * 1024
HEAVY_READS = 3
"""How many slow or large reads may run at once. The limit is raised if the reader pool is large.

The value exceeds `CONCURRENT_SCANS`, so that scans cannot use up the whole limit.
"""
LIGHT_BYTES = 1024 * 1024
BRIEF_MS = 25
BRIEF_STEPS = 20_000
"""The number of SQLite virtual machine steps between clock checks, about half a millisecond."""
LONG_STEPS = 4_000_000
"""The number of SQLite steps, about 100 ms, between checks for cancellation. Each check acquires the GIL."""


class DamageReports(Protocol):
    """The node's knowledge of damage."""

    @property
    def known(self) -> Sequence[Damage]:
        """The damage that has not been repaired. Safe to read from any thread."""

    @property
    def advice(self) -> str:
        """The sentence that tells the operator what to do."""

    def report(self, damage: Damage) -> None:
        """Tell the node about damage."""


class _Running:
    """A handle for interrupting one query.

    The handle forgets the connection when the query ends, so that a late interrupt cannot abort another query.
    """

    __slots__ = ("_connection", "_lock", "expired")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._connection: apsw.Connection | None = None
        self.expired = False

    def begin(self, connection: apsw.Connection | None) -> None:
        """Mark the query as started. If the query times out, `expire` interrupts `connection`, unless that is None."""
        with self._lock:
            self._connection = connection
            if self.expired:
                raise apsw.InterruptError("the query timed out while waiting for a reader")

    def end(self) -> None:
        """Mark the query as finished."""
        with self._lock:
            self._connection = None

    def expire(self) -> None:
        """Interrupt the query if it is running, or make it fail when it starts."""
        with self._lock:
            self.expired = True
            if self._connection is not None:
                self._connection.interrupt()


class StoreReaders:
    """The read connections of one store, opened on demand. Implements `shoal.store.common.ports.Reader`."""

    def __init__(
        self,
        name: str,
        path: Path,
        *,
        pool: Worker,
        pool_size: int,
        writer: Submits,
        store: Callable[[], StoreDb | None],
        timeout_ms: int,
        damage: DamageReports,
        vfs: str | None = None,
    ) -> None:
        self._path = path
        self._pool = pool
        self._writer = writer
        self._store = store
        self._timeout_ms = timeout_ms
        self._name = name
        self._damage = damage
        self._vfs = vfs
        # Each read on the pool holds one of `_slots`. `_heavy` has the few slots for heavy reads.
        self._slots = asyncio.Semaphore(pool_size)
        self._heavy = asyncio.Semaphore(max(HEAVY_READS, pool_size // 3))
        self._idle: list[apsw.Connection] = []
        self._lock = threading.Lock()
        self._closed = False

    # -- the port --------------------------------------------------------------------------------

    async def run(self, query: Callable[[Any, *Ts], T], *arguments: *Ts, min_timeout_ms: int = 0) -> T:
        """Run a query on a read connection, which sees committed data. Raises Timeout.

        The query may run twice. Under load it is first tried with small time and size limits, and is repeated if it
        exceeds them. Also raises DatabaseCorrupt, and TooBusy if the task has an account that gets no memory.
        """
        tried: Sequence[Any] = arguments
        while True:
            try:
                return await _charged(partial(self._run, min_timeout_ms), self._checked(query), tried)
            except DatabaseCorrupt as error:
                # The damage has been reported, so the next attempt leaves out the check for appends.
                if isinstance(error.__cause__, NoPlaceForAppend) and self._known_damage():
                    continue
                # A read with `until_damage` wants the events before the damage, so it is repeated with narrower bounds.
                bounds = _bounds_in(tried)
                if bounds is None or (shorter := _before_damage(bounds, error)) is None:
                    raise
                tried = [shorter if each is bounds else each for each in tried]

    def _known_damage(self) -> list[Damage]:
        return [each for each in self._damage.known if each.store == self._name]

    def _checked(self, query: Callable[..., T]) -> Callable[..., T]:
        """Wrap a query so that it refuses events that are known to be altered, and checks hashes for a copy."""
        known = self._known_damage()
        # This is set for a read whose events are copied elsewhere, where nobody could tell that one is altered.
        hashes = COPYING.get()
        return lambda connection, *arguments: read_checked(connection, query, arguments, known, hashes=hashes)

    async def _run(self, min_timeout_ms: int, query: Callable[..., T], arguments: Sequence[Any]) -> T:
        async with self._with_timeout(min_timeout_ms) as running:
            if self._heavy.locked():
                async with self._slots:
                    found = await self._await(
                        self._pool, partial(self._read_lightly, running, query, arguments)
                    )
                if found is not None:
                    return found[0]
            async with self._heavy, self._slots:
                return await self._await(self._pool, partial(self._read, running, query, arguments))

    async def run_briefly(
        self,
        worker: Submits,
        budget_ms: int | None,
        query: Callable[[Any, *Ts], T],
        *arguments: *Ts,
        min_timeout_ms: int = 0,
    ) -> T:
        """Like `run`, but on a thread of `worker`.

        If `budget_ms` is given and the query takes longer, raises apsw.InterruptError.
        """
        async with self._with_timeout(min_timeout_ms) as running:
            return await self._await(
                worker, partial(self._read, running, self._checked(query), arguments, budget_ms=budget_ms)
            )

    async def run_on_writer(self, query: Callable[[Any, *Ts], T], *arguments: *Ts) -> T:
        """Run a query on the writer's connection, which also sees uncommitted data. Like `run`, it may run twice."""
        return await _charged(self._run_on_writer, self._checked(query), arguments)

    async def _run_on_writer(self, query: Callable[..., T], arguments: Sequence[Any]) -> T:
        async with self._with_timeout() as running:
            return await self._await(self._writer, partial(self._read_on_writer, running, query, arguments))

    @asynccontextmanager
    async def _with_timeout(self, min_timeout_ms: int = 0) -> AsyncIterator[_Running]:
        """Apply the store's timeout to a query, including the time that it is queued. Raises Timeout.

        The query is also interrupted if the caller stops waiting.
        """
        running = _Running()
        try:
            async with asyncio.timeout(max(self._timeout_ms, min_timeout_ms) / 1_000):
                yield running
        except TimeoutError as error:
            raise Timeout(
                "the read took longer than the store's timeout; ask for less data per request"
            ) from error
        finally:
            running.expire()

    async def _await(self, worker: Submits, job: Callable[[], T]) -> T:
        self._require_open()
        try:
            return await run_job(worker, job)
        except (apsw.Error, DatabaseCorrupt) as error:
            if self._closed or self._store() is None:  # the store's files were removed during the read
                raise self._gone() from error
            if not is_corrupt(error):
                raise
            raise self.reported(error) from error

    def reported(self, error: BaseException) -> DatabaseCorrupt:
        """Tell the node about the damage that a read has met, and return the error for the read's caller."""
        part = Part()
        kind: Kind | None = "misleading" if isinstance(error, Misleading) else "unreadable"
        if isinstance(error, Unreadable):
            part = error.part
            kind = error.kind
        if kind is not None:
            self._damage.report(Damage(self._name, kind, str(error), part.positions))
        return DatabaseCorrupt(
            f"store {self._name!r} is damaged: {part} cannot be read ({error}). {self._damage.advice}",
            store=self._name,
            **part.facts(),
        )

    def _require_open(self) -> None:
        if self._closed:
            raise self._gone()

    def _gone(self) -> ShoalError:
        """Return the error for a read of a store that was dropped or closed."""
        if self._store() is None:
            return NotFound("the store was dropped")
        return ShuttingDown("the store is closed")

    def _read(
        self,
        running: _Running,
        query: Callable[..., T],
        arguments: Sequence[Any],
        *,
        budget_ms: int | None = None,
    ) -> T:
        connection = self._take()
        try:
            running.begin(connection)
            with _limited(connection, running, budget_ms), read_transaction(connection):
                return query(connection, *arguments)
        finally:
            running.end()
            self._put_back(connection)

    def _read_lightly(
        self, running: _Running, query: Callable[..., T], arguments: Sequence[Any]
    ) -> tuple[T] | None:
        """Try a query and return its result in a 1-tuple, or None if it exceeds `BRIEF_MS` or `LIGHT_BYTES`."""
        try:
            return (self._read(running, partial(_light_page, query), arguments, budget_ms=BRIEF_MS),)
        except (apsw.InterruptError, _TooLarge):
            return None

    def _read_on_writer(self, running: _Running, query: Callable[..., T], arguments: Sequence[Any]) -> T:
        store = self._store()
        if store is None:
            raise self._gone()
        # Accessing `store.connection` writes buffered rows to SQLite. That write must never be aborted, so do it before
        # `running.begin` allows this read to be aborted.
        connection = store.connection
        # Pass None, so that no other thread can interrupt this connection: a late interrupt could abort the next write.
        # SQLite's progress handler can still abort the read.
        running.begin(None)
        with _limited(connection, running):
            return query(connection, *arguments)

    # -- connections -----------------------------------------------------------------------------

    def _take(self) -> apsw.Connection:
        """Take a connection from the pool, or open one."""
        with self._lock:
            if self._idle:
                return self._idle.pop()
            return open_connection(self._path, cache_bytes=READER_CACHE_BYTES, vfs=self._vfs, read_only=True)

    def _put_back(self, connection: apsw.Connection) -> None:
        with self._lock:
            if not self._closed:
                self._idle.append(connection)
                return
        connection.close()

    def fetch(self, need: Need) -> ReadSet:
        """Fetch the committed data that the state machine needs to evaluate a command. Runs on a reader thread."""
        connection = self._take()
        try:
            with read_transaction(connection):
                return self._checked(fetch_one)(connection, need)
        finally:
            self._put_back(connection)

    def close(self) -> None:
        """Close the idle connections now, and the others when their reads finish."""
        with self._lock:
            self._closed = True
            for connection in self._idle:
                connection.close()
            self._idle.clear()


class _TooLarge(Exception):
    """A query that was tried under a size limit has exceeded it."""


async def _charged(
    run: Callable[[Callable[..., Any], Sequence[Any]], Awaitable[Any]],
    query: Callable[..., T],
    arguments: Sequence[Any],
) -> T:
    """Run a query with `run`, and charge it to the account of the calling task, if there is one."""
    account = current_account()
    if account is None:
        return cast("T", await run(query, arguments))
    if account.page_bytes is not None:
        arguments = _shortened(arguments, account.page_bytes)
    bounds = _bounds_in(arguments)
    size = (None, None) if bounds is None else (bounds.max_bytes, bounds.limit)
    if not account.try_reserve(*size):
        # Bind the arguments, so that `run` does not take the result for a page and limit its size a second time.
        if (found := await run(partial(_unreserved, query, arguments), ())) is not None:
            return cast("T", found[0])
        await account.reserve(*size)
    try:
        return cast("T", await run(query, arguments))
    finally:
        account.finished()


def _bounds_in(arguments: Sequence[Any]) -> Bounds | None:
    return next((each for each in arguments if isinstance(each, Bounds)), None)


def _before_damage(bounds: Bounds, error: DatabaseCorrupt) -> Bounds | None:
    """Return narrower bounds with which a failed read may end before the damage, or None if it is to fail."""
    if not bounds.until_damage:
        return None
    first = error.facts.get("first_position", 0)
    # Try to end the range just before the damage. A read of one stream cannot be shortened like that: it goes by
    # versions, and would mistake the lowered `high` for the end of the stream.
    if "stream_id" not in error.facts and bounds.low < first <= bounds.high:
        return bounds._replace(high=first - 1)
    # Otherwise ask for fewer rows. This also helps if the range already ends before the damage, because SQLite looks at
    # the row after the range unless the limit is reached first.
    return bounds._replace(limit=bounds.limit // 2) if bounds.limit > 1 else None


def _shortened(arguments: Sequence[Any], max_bytes: int) -> list[Any]:
    return [
        each._replace(max_bytes=min(each.max_bytes, max_bytes)) if isinstance(each, Bounds) else each
        for each in arguments
    ]


def _light_page(query: Callable[..., T], connection: apsw.Connection, *arguments: Any) -> T:
    """Run a query. Raises _TooLarge if it reads a page, and that page would have more than `LIGHT_BYTES`."""
    bounds = _bounds_in(arguments)
    if bounds is None or bounds.max_bytes <= LIGHT_BYTES:
        return query(connection, *arguments)
    found = query(connection, *_shortened(arguments, LIGHT_BYTES))
    rows: Any = found[0] if isinstance(found, tuple) else found
    # The page has ended because of the lowered size limit, so the caller would have got more.
    if len(rows) < bounds.limit and sum(map(row_bytes, rows)) > LIGHT_BYTES:
        raise _TooLarge
    return found


def _unreserved(
    query: Callable[..., T], arguments: Sequence[Any], connection: apsw.Connection
) -> tuple[T] | None:
    """Return any query's result in a 1-tuple, or None as soon as one value or all rows exceed `LIGHT_BYTES`.

    An exception that left the thread would be part of a reference cycle, and keep the rows in memory.
    """
    left = LIGHT_BYTES

    def count(_cursor: object, row: tuple[Any, ...]) -> tuple[Any, ...]:
        nonlocal left
        left -= sum(len(value) for value in row if type(value) is bytes)
        if left < 0:
            raise _TooLarge
        return row

    # A page counts its own size, which is faster.
    if _bounds_in(arguments) is None:
        connection.row_trace = count
    # SQLite checks the length of a value before it loads the value.
    length = connection.limit(apsw.SQLITE_LIMIT_LENGTH, LIGHT_BYTES)
    try:
        return (_light_page(query, connection, *arguments),)
    except (apsw.TooBigError, _TooLarge):
        return None
    finally:
        connection.limit(apsw.SQLITE_LIMIT_LENGTH, length)
        connection.row_trace = None


@contextmanager
def _limited(connection: apsw.Connection, running: _Running, budget_ms: int | None = None) -> Iterator[None]:
    """Interrupt the enclosed statements when the caller stops waiting, or after `budget_ms` in total.

    This uses a progress handler, because SQLite ignores an interrupt that arrives between two statements.
    """
    end = math.inf if budget_ms is None else time.monotonic() + budget_ms / 1_000
    connection.set_progress_handler(
        lambda: running.expired or time.monotonic() > end, LONG_STEPS if budget_ms is None else BRIEF_STEPS
    )
    try:
        yield
    finally:
        connection.set_progress_handler(None)


class ReadSetFetcher:
    """Fetches the stored data that the state machine needs to evaluate commands.

    `pool` and `conditions` are dedicated workers, so client reads cannot delay them. The query of a conditional append
    runs on the single `conditions` thread. A query that takes longer than `BRIEF_MS` is restarted on the store's reader
    threads, so that it does not hold up other conditions.
    """

    def __init__(
        self,
        readers: dict[str, StoreReaders],
        *,
        pool: Worker,
        conditions: Worker,
        writer: Submits,
        engine: Engine,
    ) -> None:
        self._readers = readers
        self._pool = pool
        self._conditions = conditions
        self._writer = writer
        self._engine = engine

    def fetch(
        self, needs: Sequence[Need], done: Callable[[dict[str, ReadSet] | BaseException], None]
    ) -> None:
        """Fetch the data that `needs` lists, on a worker thread.

        Then call `done` on the loop with the result or error.
        """
        # The writer's connections stand in for a store that has no readers.
        if any(need.store not in self._readers for need in needs):
            self._writer.submit(lambda: self._engine.fetch(needs), done)
        else:
            self._pool.submit(partial(self._fetch, needs), partial(self._fetched, done))

    def _fetch(self, needs: Sequence[Need]) -> dict[str, ReadSet] | tuple[StoreReaders, DatabaseCorrupt]:
        """Return the data by store, or else the readers of a damaged store and their error."""
        found: dict[str, ReadSet] = {}
        for need in needs:
            readers = self._readers[need.store]
            try:
                found[need.store] = readers.fetch(need)
            except DatabaseCorrupt as error:
                return readers, error
        return found

    def _fetched(self, done: Callable[[dict[str, ReadSet] | BaseException], None], outcome: Any) -> None:
        # A tuple is the damage that `_fetch` has met on its thread. It is reported here, on the event loop.
        done(outcome[0].reported(outcome[1]) if isinstance(outcome, tuple) else outcome)

    async def first_match(self, search: Search) -> Hit | None:
        """Find the first committed event that matches an append condition. Raises NotFound or Timeout."""
        readers = self._readers.get(search.store)
        if readers is None:
            raise NotFound(f"store {search.store!r} does not exist", store=search.store)
        arguments = (search.query, search.low, search.high, search.hidden, search.removed)
        try:
            return await readers.run_briefly(self._conditions, BRIEF_MS, queries.first_match, *arguments)
        except apsw.InterruptError:
            return await readers.run(queries.first_match, *arguments)
