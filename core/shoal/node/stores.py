"""Opens and closes the stores of a node as log entries create and drop them."""

# A store comes into being in two steps. Once its entry is decided, it is in `decider.stores`. Once the writer thread
# has created its file, it is *served*: it is in `_open`, and callers can use it. The decider buffers entries, so each
# wait for the writer begins with `decider.flush`, which hands them over.

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from types import MappingProxyType

from shoal import telemetry
from shoal.base.clock import Clock
from shoal.base.ids import EventIds
from shoal.base.jobs import Failures
from shoal.config import Config, valid_store_name
from shoal.errors import InvalidRequest, NoLeader, NotFound
from shoal.model.machine.commands import CatalogCommand, ChangeTokens, CreateStore, DropStore
from shoal.model.machine.subscriptions import RowCounts
from shoal.model.time.steady_time import ClockState
from shoal.storage.disk.files import stores_that_fit
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.damage import describe
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.readers import DamageReports, StoreReaders
from shoal.storage.engine.writer import Writer
from shoal.storage.queries import queries
from shoal.storage.series.summaries import StoreCache, StoreSummaries
from shoal.storage.series.summaries_db import SummariesDb
from shoal.storage.tables.descent import shared_through
from shoal.storage.tables.oversized import storable
from shoal.store.common.archives import Archives
from shoal.store.local import LocalStore
from shoal.store.pipeline.context import Leadership, StoreContext
from shoal.store.pipeline.sequencer import Sequencer
from shoal.store.state.memory import StoreMemory


class Stores:
    """The open stores of a node.

    The callback `history` returns a store's history id, given the log index at which the store was created. The history
    id changes when the store is restored or recovered (see shoal.raft.history). `lineage` names its former histories.
    """

    def __init__(
        self,
        config: Config,
        *,
        engine: Engine,
        sequencer: Sequencer,
        writer: Writer,
        readers: dict[str, StoreReaders],
        reader_worker: Worker,
        summaries_db: SummariesDb,
        summaries_worker: Worker,
        ids: EventIds,
        clock: Clock,
        clock_state: Callable[[], ClockState],
        leadership: Leadership,
        vfs: str | None,
        archives: Archives,
        failures: Failures,
        failed: Callable[[BaseException], None],
        history: Callable[[int], str],
        lineage: Callable[[int], list[str]],
        damage: DamageReports,
    ) -> None:
        self._config = config
        self._engine = engine
        self._sequencer = sequencer
        self._writer = writer
        self._readers = readers
        self._reader_worker = reader_worker
        self._summaries_db = summaries_db
        self._summaries_worker = summaries_worker
        self._caches: dict[str, StoreCache] = {}
        self._ids = ids
        self._clock = clock
        self._clock_state = clock_state
        self._leadership = leadership
        self._vfs = vfs
        self._archives = archives
        self._failures = failures
        self._failed = failed
        self._history = history
        self._lineage = lineage
        self._damage = damage
        self._open: dict[str, LocalStore] = {}
        self._contexts: dict[str, StoreContext] = {}
        self._making: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        # This wakes `_until_served` whenever a store may have been opened or dropped.
        self._served = asyncio.Event()
        # A node creates the missing configured stores each time that it becomes the leader.
        self._has_made_configured = False
        self._closed = False
        sequencer.catalog_changed = self._on_catalog

    @property
    def by_name(self) -> Mapping[str, LocalStore]:
        """The open stores by name."""
        return MappingProxyType(self._open)

    def store(self, name: str) -> LocalStore:
        """Return the named store.

        Raises NoLeader if the store is configured but missing, and may still appear: this node may be catching up, or
        is a new leader that has yet to create it. Raises NotFound for any other missing store.
        """
        found = self._open.get(name)
        if found is None and self._may_appear(name):
            why = "it is being created" if self._leadership.serves else "this node has not caught up"
            raise NoLeader(f"store {name!r} is not available yet: {why}; try again", store=name)
        if found is None:
            raise NotFound(f"store {name!r} does not exist", store=name)
        return found

    def _may_appear(self, name: str) -> bool:
        knows_all_stores = self._leadership.serves and self._has_made_configured
        return not knows_all_stores and any(store.name == name for store in self._config.stores)

    # -- creating and dropping -------------------------------------------------------------------

    async def create(self, name: str) -> LocalStore:
        """Create a store, unless it exists. Raises InvalidRequest.

        Raises NotFound if a concurrent request drops the store before this call returns.
        """
        if not valid_store_name(name):
            raise InvalidRequest(
                "a store name must be 1 to 64 letters, digits, '_', '.' or '-'", pointer="store"
            )
        if name not in self._open:
            most = self._config.http.max_stores
            fit = stores_that_fit()
            if len({*self._open, *self._making}) >= min(most, fit):
                why = "" if most <= fit else " because of its open file limit: raise `ulimit -n`"
                raise InvalidRequest(
                    f"this node can have at most {min(most, fit)} stores{why}", pointer="store"
                )
            self._making[name] += 1  # so that concurrent calls count this store towards the limit
            try:
                await self.make(name)
            finally:
                self._making -= Counter([name])
        return self.store(name)

    async def make_configured(self) -> None:
        """Create any missing stores that the configuration lists. The limit on the number of stores does not apply."""
        for store in self._config.stores:
            if store.name not in self._open:
                await self.make(store.name)
        self._has_made_configured = True

    async def make(self, name: str) -> None:
        """Propose the creation of a store, and wait until the store is open on this node.

        The wait also ends if a concurrent request drops the store.
        """
        await self._sequencer.submit(CreateStore(name), 0, timeout_ms=self._config.timeout_ms)
        await self._until_served(name)

    async def await_store(self, name: str) -> None:
        """If the store is not open on this node, catch up with the log, in case the store was just created.

        Raises NoLeader, Timeout.
        """
        if name in self._open or (self._leadership.serves and not self._leadership.has_others):
            return
        index = await self._leadership.read_index(confirmed=True)
        await self._sequencer.wait_applied(index, self._config.timeout_ms)
        await self._until_served(name)

    async def _until_served(self, name: str) -> None:
        while name not in self._open and name in self._sequencer.decider.stores and not self._closed:
            self._served.clear()
            await self._served.wait()

    async def drop(self, name: str) -> None:
        """Drop a store and its events permanently. Concurrent calls are safe. Raises NotFound."""
        # This call is only a check that the store exists.
        self.store(name)
        await self._sequencer.submit(DropStore(name), 0, timeout_ms=self._config.timeout_ms)
        if self._tasks:
            # Unlike awaiting the tasks, asyncio.wait does not cancel them when the caller is cancelled.
            await asyncio.wait(self._tasks)

    # -- applying entries ------------------------------------------------------------------------

    def _on_catalog(self, command: CatalogCommand) -> None:
        if isinstance(command, ChangeTokens):
            # Pass the change to the writer thread now, because a revoked token stays valid until that thread applies
            # it.
            self._sequencer.decider.flush()
            return
        name = command.store
        if isinstance(command, CreateStore):
            if name not in self._open:
                self._run(self._begin(name, self._sequencer.decider.stores[name]))
        elif name in self._open:
            # Close the dropped store at once. The next entry may create a store of the same name, which must not read
            # from the dropped store's file.
            context = self._contexts.pop(name)
            readers = self._readers.pop(name)
            context.close(dropped=True)
            self._caches.pop(name).close()
            # All stores share one cache file, which has values from the dropped store. So the whole file goes.
            self.discard_summaries()
            self._run(self._end(self._open.pop(name), readers))

    def _run(self, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._served.set()
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._failed(error)

    async def _begin(self, name: str, made: StoreMemory) -> None:
        self._sequencer.decider.flush()
        # Wait until the writer has applied the entry and created the file.
        await run_job(self._writer, _nothing)
        if self._sequencer.decider.stores.get(name) is not made:
            # The store was dropped during the wait above. A new store with the same name may exist by now.
            await self._remove_files()
        elif name not in self._open:
            self.serve(name, made.since)

    async def _end(self, store: LocalStore, readers: StoreReaders) -> None:
        await store.retention.close()
        await store.subscriptions.close()
        # Let the reads that are already queued run before their connections are closed.
        await run_job(self._reader_worker, _nothing)
        readers.close()
        await self._remove_files()

    async def _remove_files(self) -> None:
        """Make the writer apply and commit the drop of a store, which removes its files, and wait for that."""
        self._sequencer.decider.flush()
        self._writer.commit()
        await run_job(self._writer, _nothing)

    def serve(self, name: str, created_index: int) -> None:
        """Open an existing store. `created_index` is the index of the log entry that created it."""
        settings = self._config.store(name)
        readers = StoreReaders(
            name,
            self._engine.file_of(name, created_index),
            pool=self._reader_worker,
            pool_size=settings.reader_pool_size,
            writer=self._writer,
            store=partial(self._engine.stores.get, name),
            timeout_ms=settings.timeout_ms,
            damage=self._damage,
            vfs=self._vfs,
        )
        context = StoreContext(
            name,
            sequencer=self._sequencer,
            reader=readers,
            queries=queries,
            ids=self._ids,
            limits=storable(self._config.limits),
            timeout_ms=settings.timeout_ms,
            writer_partitions=settings.writer_pool_size,
            queue_limit=self._config.storage.writer_queue_limit,
            now_ms=self._clock.monotonic_ms,
            leadership=self._leadership,
            parked=partial(self._parked, name),
            history=partial(self._history, created_index),
            lineage=partial(self._lineage, created_index),
            archives=self._archives,
            failures=self._failures,
            clock_state=self._clock_state,
            damage=lambda: describe(self._damage.known),
            shared_through=lambda former: shared_through(
                self._engine.catalog.meta, (name, created_index), former
            ),
        )
        self._readers[name] = readers
        self._contexts[name] = context
        cache = self._caches[name] = StoreCache(self._summaries_db, self._summaries_worker, readers)
        summaries = StoreSummaries(
            cache,
            readers,
            history=context.history,
            head=lambda: context.memory.state.position,
            failures=self._failures,
            timeout_ms=settings.timeout_ms,
        )
        self._open[name] = LocalStore(context, summaries, cache)
        self._served.set()
        telemetry.emit(
            telemetry.STORE_STARTED,
            {"system_time": telemetry.system_time()},
            {"store_id": name, "mode": self._config.mode, "data_dir": str(settings.data_dir)},
        )

    def discard_summaries(self) -> None:
        """Delete the cached summaries of all time series, in the background. They are rebuilt on demand."""
        self._summaries_worker.submit(self._summaries_db.discard)

    def _parked(self, name: str) -> dict[str, RowCounts]:
        """Count each subscription's rows in the table `parked`. The result is empty if the store has been dropped."""
        store = self._engine.stores.get(name)
        return {} if store is None else dict(store.parked_counts)

    # -- leading ---------------------------------------------------------------------------------

    def lead(self, *, leading: bool) -> None:
        """Start delivering to consumers when this node becomes the leader, and stop when it loses leadership."""
        self._has_made_configured = False
        after_stop = self._engine.was_closed and not self._leadership.has_others
        for store in self._open.values():
            store.subscriptions.lead(leading=leading, after_stop=after_stop)

    # -- closing ---------------------------------------------------------------------------------

    async def close_subscriptions(self) -> None:
        """Close each store's subscriptions, saving their pending acks, and stop enforcing retention policies."""
        self._closed = True
        for store in self._open.values():
            await store.retention.close()
            await store.subscriptions.close()

    def close(self) -> None:
        """Wake all waiting calls, which then fail."""
        self._served.set()
        for context in self._contexts.values():
            context.close()
        for cache in self._caches.values():
            cache.close()


def _nothing() -> None:
    """Do nothing. Callers queue this job on a worker and await it, to wait for all earlier jobs to finish."""
