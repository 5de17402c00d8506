"""One call of `project`: brings the tables up to the position that the store has when it is first asked."""

# There is no leader and no lease. A caller reads the checkpoint, reads the events after it, and commits their changes
# with the new checkpoint, provided that the checkpoint is still the same. Whoever comes second continues from the
# winner's. So catching up is also the way to wait for one's own write, and no transaction spans a request to the node.

from __future__ import annotations

from contextlib import closing
from functools import partial
from typing import Any, Final

from shoal.errors import BeginningRemoved, ConfigError, EventsLost, OtherHistory, OtherRevision, Timeout
from shoal.store.api.projections import tables
from shoal.store.api.projections.checkpoint import Checkpoint, selection_in, selection_text
from shoal.store.api.projections.definition import Projection, log
from shoal.store.api.projections.runner import Runner
from shoal.store.api.projections.source import DISCARD, PAGE, Batch, Source
from shoal.store.common.checks import check_flag, check_range
from shoal.store.common.turns import Turn
from shoal.types import MAX_VERSION

FIRST_REPORT_MS: Final = 2_000
REPORT_EVERY_MS: Final = 5_000
RECOUNTS: Final = 3
"""How often a rebuild counts the events that other workers have applied since its count, before it overrules them."""


class CatchUp:
    """The state of one call."""

    def __init__(
        self,
        runner: Runner,
        projection: Projection[Any],
        timeout_ms: int | None,
        *,
        discard_tables: bool = False,
    ) -> None:
        if not isinstance(projection, Projection):
            raise TypeError(f"give a shoal.projections.Projection, not {projection!r:.80}")
        if timeout_ms is not None:
            check_range("timeout_ms", timeout_ms, 0, MAX_VERSION)
        check_flag("discard_tables", discard_tables)
        self._runner = runner
        self._projection = projection
        self._selection = selection_text(projection.selection)
        self._discards = discard_tables
        began_ms = runner.clock.monotonic_ms()
        self._deadline_ms = began_ms + (MAX_VERSION if timeout_ms is None else timeout_ms)
        self._report_ms = began_ms + FIRST_REPORT_MS
        self._has_reported = False
        self.saved = Checkpoint()
        """The checkpoint as it was last read."""
        self._reached = 0
        """The position up to which the tables are complete. Events that are not selected may put it beyond `saved`."""
        self._goal: int | None = None
        self._was_undone = False

    async def run(self) -> int:
        """Return once the tables include every event that was acknowledged before, with the position reached."""
        await self._load()
        if not self._must_rebuild():
            await self._step()
        if self._is_done():
            return self._reached
        # Without turns, each request of a web server would read the same backlog, and all but one in vain.
        with closing(Turn(self._runner.store, (id(self._projection),))) as turn:
            left_ms = self._deadline_ms - self._runner.clock.monotonic_ms()
            if not await self._runner.send(turn.take(left_ms)):
                raise self._timeout()
            await self._load()
            while not self._is_done():
                # A rebuild begins in any case, so that every call makes progress.
                if not self._must_rebuild():
                    self._pace(
                        f"has reached position {self._reached}" + (f" of {self._goal}" if self._goal else "")
                    )
                await self._step()
        if self._has_reported:
            log.info("projection %r has caught up, at position %d", self._projection.name, self._reached)
        return self._reached

    async def _step(self) -> None:
        """Apply a batch, or see that another worker has."""
        before = self.saved
        rebuilds = self._must_rebuild()
        try:
            await (self._rebuild() if rebuilds else self._advance())
        except (BeginningRemoved, EventsLost, OtherHistory):
            # Another worker may have applied the events before they were removed, or have discarded the tables.
            await self._load()
            still_holds = self.saved.continues(before) if rebuilds else self.saved == before
            if still_holds:
                raise

    async def _load(self) -> None:
        self._adopt(await self._runner.transact(partial(tables.load, self._projection), self._deadline_ms))

    def _adopt(self, saved: Checkpoint) -> None:
        """Continue from a checkpoint. Raises OtherRevision if this code can neither continue nor rebuild its tables."""
        self.saved = saved
        self._reached = saved.position
        revision = saved.revision + 1
        if saved.revision > self._projection.revision:
            reason = (
                f"have revision {saved.revision}, but this code has {self._projection.revision}. Run the newer code, "
                f"or set revision={revision} to rebuild them with this one"
            )
        elif self._must_rebuild():
            return
        elif saved.selection != self._selection:
            reason = (
                f"were built from the selection {saved.selection}, but this code has {self._selection}. To rebuild "
                f"them, set revision={revision}. If this is another projection, give it its own name"
            )
        elif saved.unfinished:
            reason = (
                "have a part of a batch, because `apply` or `reset` has committed. Correct that, and set "
                f"revision={revision} to rebuild them"
            )
        else:
            return
        raise OtherRevision(f"the tables of projection {self._projection.name!r} {reason}", revision=revision)

    def _must_rebuild(self) -> bool:
        return self._discards or self.saved.revision < self._projection.revision

    def _is_done(self) -> bool:
        return self._goal is not None and self._reached >= self._goal and not self._must_rebuild()

    def _source(self, history: str) -> Source:
        return Source(self._runner.store, self._runner.send, self._projection, history)

    async def _advance(self) -> None:
        saved = self.saved
        source = self._source(saved.history)
        batch = await source.batch(saved.position)
        if self._goal is None:
            await source.require_same_past(saved)
        # The head is below the goal if another worker has discarded the tables after a restore.
        self._goal = batch.head if self._goal is None else min(self._goal, batch.head)
        # A few events that are not selected are not worth a write.
        if not (batch.events or batch.has_gap) and batch.head <= batch.next < saved.position + PAGE:
            self._reached = batch.next
            return
        await self._commit(source, batch, saved, saved._asdict())

    async def _rebuild(self) -> None:
        """Empty the tables and apply the first batch, unless another worker does so first."""
        if self.saved.revision:
            log.info(
                "projection %r is rebuilding its tables, for revision %d",
                self._projection.name,
                self._projection.revision,
            )
        whatever_position: dict[str, int | str] = {"revision": self.saved.revision}
        if self._discards:
            await self._reset(self._source(""), whatever_position)
            return
        source = self._source(self.saved.history)
        await source.require_same_past(self.saved)
        counted = Checkpoint()
        for recounts in range(RECOUNTS + 1):
            await self._require_reproducible(source, counted)
            counted = self.saved
            await self._reset(source, counted._asdict() if recounts < RECOUNTS else whatever_position)
            if not self.saved.continues(counted):
                return

    async def _reset(self, source: Source, expected: dict[str, int | str]) -> None:
        await source.require_nothing_lost()
        batch = await source.batch(0)
        start = Checkpoint(self._projection.revision, self._selection, source.history)
        if await self._commit(source, batch, start, expected, reset=True):
            self._goal = batch.head

    async def _require_reproducible(self, source: Source, counted: Checkpoint) -> None:
        """Raise BeginningRemoved unless the store has all events that the tables have gained since `counted`."""
        saved = self.saved
        missing = saved.events - counted.events
        async for page in source.pages(selection_in(saved.selection), counted.position, saved.position):
            missing -= sum(event.position <= saved.position and not event.lost for event in page.events)
            if page.next < saved.position:
                self._pace(f"has checked its events up to position {page.next} of {saved.position}")
        if missing > 0:
            raise BeginningRemoved(
                "",
                0,
                f"projection {self._projection.name!r} stays at revision {saved.revision}, because its tables include "
                f"{missing} events that were deleted or removed. {DISCARD}. If retention or scavenging has removed "
                "them, the projection needs allow_removed=True for that",
            )

    async def _commit(
        self,
        source: Source,
        batch: Batch,
        start: Checkpoint,
        expected: dict[str, int | str],
        *,
        reset: bool = False,
    ) -> bool:
        position, epoch_us = await source.end_of(batch)
        reached = start._replace(
            position=position, epoch_us=epoch_us, events=start.events + len(batch.events)
        )
        change = tables.Change(expected, batch.events, reached, reset)
        before = self.saved
        commit = partial(tables.commit, self._projection, before, change)
        is_made, saved = await self._runner.transact(commit, self._deadline_ms)
        # A batch can vanish once because another worker has just discarded the tables.
        is_undone = is_made and saved == before != reached
        if is_undone and self._was_undone:
            raise ConfigError("transaction", tables.MUST_COMMIT)
        self._was_undone = is_undone
        if is_made:
            self._discards = False
        self._adopt(saved)
        if saved.continues(reached):
            self._reached = max(saved.position, batch.next)
        return is_made

    def _pace(self, progress: str) -> None:
        """Log the progress if that is due. Raises Timeout if the time is up."""
        now_ms = self._runner.clock.monotonic_ms()
        if now_ms >= self._deadline_ms:
            raise self._timeout()
        if now_ms >= self._report_ms:
            log.info("projection %r %s", self._projection.name, progress)
            self._report_ms = now_ms + REPORT_EVERY_MS
            self._has_reported = True

    def _timeout(self) -> Timeout:
        name = self._projection.name
        if self._must_rebuild():
            return Timeout(
                f"projection {name!r} has not finished the check before its rebuild: run `follow`, or call `project` "
                "with timeout_ms=None, as when the program starts"
            )
        return Timeout(
            f"projection {name!r} is still catching up, at position {self._reached}: its progress is kept, so call "
            "`project` again, without discard_tables"
        )
