"""One call of `project`: brings the tables up to the position that the store has when it is first asked."""

# There is no leader and no lease. A caller reads the checkpoint, reads the events after it, and commits their changes
# with the new checkpoint, provided that the checkpoint is still the same. Whoever comes second continues from the
# winner's. So catching up is also the way to wait for one's own write, and no transaction spans a request to the node.

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any, Final, TypeVar

from shoal.errors import BeginningRemoved, ConfigError, EventsLost, OtherHistory, OtherRevision, Timeout
from shoal.model.reads.selection import added_types, canonical
from shoal.store.api.projections.checkpoint import Checkpoint, Columns
from shoal.store.api.projections.checks import Checks, replaced
from shoal.store.api.projections.definition import Projection, log, require_projection
from shoal.store.api.projections.reporter import Reporter
from shoal.store.api.projections.runner import Runner
from shoal.store.api.projections.source import PAGE, Batch, Source
from shoal.store.api.projections.tables import MUST_COMMIT, Change, Tables
from shoal.store.common.checks import check_flag, check_range
from shoal.store.common.turns import Turn
from shoal.types import MAX_VERSION

T = TypeVar("T")

FIRST_LOG_MS: Final = 2_000
LOG_EVERY_MS: Final = 5_000
LOOK_EVERY_MS: Final = 5_000
TURN_MS: Final = 30_000
"""A call that waits for its turn looks at the checkpoint regularly, and goes ahead if that stands still this long."""
RECOUNTS: Final = 3
"""How often a rebuild counts the events that other workers have applied since its count, before it overrules them."""


class CatchUp:
    """The state of one call. Only the calls of `follow` have a `reporter`."""

    def __init__(
        self,
        runner: Runner,
        projection: Projection[Any],
        timeout_ms: int | None,
        *,
        discard_tables: bool = False,
        reporter: Reporter | None = None,
    ) -> None:
        require_projection(projection)
        if timeout_ms is not None:
            check_range("timeout_ms", timeout_ms, 0, MAX_VERSION)
        check_flag("discard_tables", discard_tables)
        self._runner = runner
        self._projection = projection
        self._reporter = reporter
        self._empty = Checkpoint(
            projection.revision, canonical(projection.selection), may_forget=tuple(projection.may_forget)
        )
        """The checkpoint of this code's tables before their first event."""
        self._discards = discard_tables
        began_ms = runner.clock.monotonic_ms()
        self._deadline_ms = began_ms + (MAX_VERSION if timeout_ms is None else timeout_ms)
        self._tables = Tables(projection, runner.clock, self._deadline_ms)
        self._checks = Checks(runner, projection, self._pace_check)
        self._log_ms = began_ms + FIRST_LOG_MS
        self._has_logged = False
        self.saved = Checkpoint()
        """The checkpoint as it was last read."""
        self._reached = 0
        """The position up to which the tables are complete. Events that are not selected may put it beyond `saved`."""
        self._goal: int | None = None
        self._was_undone = False
        self._unrepeated_through = 0
        """No event up to this position repeats one that the tables include, as long as only this call changes them."""

    async def run(self) -> int:
        """Return once the tables include every event that was acknowledged before, with the position reached."""
        await self._load()
        if self._is_routine():
            with suppress(OtherHistory):  # The check after a restore is long, so it waits for the turn.
                await self._step()
        if not self._is_done():
            # Without turns, each request of a web server would read the same backlog, and all but one in vain.
            with closing(Turn(self._runner.store, (id(self._projection),))) as turn:
                await self._wait_for(turn)
                await self._catch_up()
        if self._has_logged:
            log.info("projection %r has caught up, at position %d", self._projection.name, self._reached)
        return self._reached

    async def _wait_for(self, turn: Turn) -> None:
        """Take the turn, and load the checkpoint. Meanwhile a follower reports the progress of the turn's holder."""
        now_ms = self._runner.clock.monotonic_ms
        moved_ms = now_ms()
        # Turns only save work, so a holder that hangs in `apply` must not keep the others from taking over.
        while now_ms() - moved_ms < TURN_MS:
            left_ms = self._deadline_ms - now_ms()
            has_turn = await self._runner.send(turn.take(min(left_ms, LOOK_EVERY_MS)))
            if not has_turn and left_ms <= LOOK_EVERY_MS:
                raise self._timeout()
            before = self.saved
            await self._load()
            if has_turn:
                return
            if self.saved != before:
                moved_ms = now_ms()

    async def _catch_up(self) -> None:
        has_begun = self._goal is not None
        while not self._is_done():
            # The first step and a rebuild begin in any case, so that every call makes progress.
            if has_begun and not self._must_rebuild():
                self._pace(
                    f"has reached position {self._reached}" + (f" of {self._goal}" if self._goal else "")
                )
            has_begun = True
            try:
                await self._step()
            except OtherHistory as error:
                await self._continue_after(error)

    async def _step(self) -> None:
        """Change the checkpoint, as by applying a batch, or see that another worker has."""
        before = self.saved
        rebuilds = self._must_rebuild()
        try:
            if rebuilds:
                await self._rebuild()
            else:
                await (self._advance() if before.selection == self._empty.selection else self._add_types())
        except (BeginningRemoved, EventsLost, OtherHistory):
            # Another worker may have applied the events before they were removed, or have discarded the tables.
            await self._load()
            still_holds = self.saved.continues(before) if rebuilds else self.saved == before
            if still_holds:
                raise

    async def _transact(self, work: Callable[[], T]) -> T:
        return await self._runner.transact(work, self._tables.waits)

    async def _load(self) -> None:
        """Continue from the stored checkpoint. Raises OtherRevision if this code can neither continue nor rebuild."""
        saved = self.saved = await self._transact(self._tables.load)
        self._reached = saved.position
        if self._reporter is not None:
            self._reporter.see(saved)
            await self._reporter.report()
        own = self._empty
        if saved.revision > own.revision:
            raise self._other_revision(
                f"have revision {saved.revision}, but this code has {own.revision}. Run the newer code, or"
            )
        if self._must_rebuild():
            return
        is_covered = saved.selection == own.selection or added_types(saved.selection, own.selection)
        if not is_covered or saved.may_forget != own.may_forget or saved.stored_text != saved.text:
            raise self._other_revision(
                f"were built from the selection {saved.stored_text}, but this code has {own.text}. If this is "
                "older code, run the newer. If it is another projection, give it its own name. Otherwise"
            )
        if saved.unfinished:
            raise self._other_revision(
                "have a part of a batch, because `apply` or `reset` has committed. Correct that, and"
            )

    def _other_revision(self, reason: str) -> OtherRevision:
        revision = self.saved.revision + 1
        return OtherRevision(
            f"the tables of projection {self._projection.name!r} {reason} set revision={revision} to rebuild them",
            revision=revision,
        )

    def _must_rebuild(self) -> bool:
        return self._discards or self.saved.revision < self._projection.revision

    def _is_routine(self) -> bool:
        """Return whether the tables are this code's, and have passed all their checks."""
        saved = self.saved
        return not (self._must_rebuild() or saved.replaces) and saved.selection == self._empty.selection

    def _is_done(self) -> bool:
        return self._goal is not None and self._reached >= self._goal and self._is_routine()

    async def _advance(self) -> None:
        saved = self.saved
        source = Source(self._runner, self._projection, saved.history)
        batch = await source.batch(saved.position)
        if self._goal is None:
            await source.require_same_past(saved)
        # The head is below the goal if another worker has discarded the tables after a restore.
        self._goal = batch.head if self._goal is None else min(self._goal, batch.head)
        # A few events that are not selected are not worth a write.
        is_idle = not (batch.events or batch.has_gap or saved.replaces)
        if is_idle and batch.head <= batch.next < saved.position + PAGE:
            self._reached = batch.next
            return
        is_doubted = batch.next > self._unrepeated_through
        if is_doubted and await self._checks.require_no_repeat(source, saved, batch.events):
            self._unrepeated_through = batch.head
        await self._apply(source, batch, saved, saved.as_read())

    async def _add_types(self) -> None:
        """Take further types into the selection. Raises OtherRevision if the tables have passed an event of them."""
        saved = self.saved
        selection = self._empty.selection
        types = added_types(saved.selection, selection)
        if passed := await self._checks.first_passed(saved, types):
            raise self._other_revision(
                f"have passed the event {passed}, whose type they did not select. Leave that type out, or"
            )
        if await self._commit(Change(saved.as_read(), saved, (), saved._replace(selection=selection))):
            log.warning(
                "projection %r also selects %s after position %d. The store has no earlier event of that kind, but "
                "cannot tell whether a deleted stream had one",
                *(self._projection.name, ", ".join(map(repr, types)), saved.position),
            )

    async def _continue_after(self, error: OtherHistory) -> None:
        """Continue in a restored store. Raises OtherHistory unless the past of the tables is unchanged there."""
        saved = self.saved
        # The error may be about the tables of `replaces`, or about a second restore while these are discarded.
        if error.expected_history != saved.history or self._discards:
            raise error
        await self._checks.require_taken_over(saved, error)
        moved = saved._replace(history=error.actual_history)
        if await self._commit(Change(saved.as_read(), saved, (), moved)):
            log.warning(
                "projection %r continues at position %d of the restored store",
                self._projection.name,
                saved.position,
            )

    async def _rebuild(self) -> None:
        """Empty the tables and apply the first batch, unless another worker does so first."""
        projection = self._projection
        whatever_position: Columns = {"revision": self.saved.revision}
        source = Source(self._runner, projection, "" if self._discards else self.saved.history)
        await source.require_nothing_lost()
        if self._discards:
            await self._reset(source, whatever_position)
            return
        await source.require_same_past(self.saved)
        # A higher revision does not escape the check that the first build has yet to pass.
        replaces = self.saved.replaces if self.saved.revision else projection.replaces or ""
        if replaces:
            others = await self._transact(self._tables.others)
            await self._checks.require_replaceable(replaces, others)
            if replaces not in others:
                log.warning(
                    "projection %r replaces %r, which has no tables in its database",
                    projection.name,
                    replaces,
                )
        counted = Checkpoint()
        for recounts in range(RECOUNTS + 1):
            await self._checks.require_reproducible(source, self.saved, counted)
            counted = self.saved
            await self._reset(
                source, counted.as_read() if recounts < RECOUNTS else whatever_position, replaces
            )
            if not self.saved.continues(counted):
                return

    async def _reset(self, source: Source, expected: Columns, replaces: str = "") -> None:
        batch = await source.batch(0)
        if self.saved.revision:
            log.info(
                "projection %r is rebuilding its tables, for revision %d",
                self._projection.name,
                self._empty.revision,
            )
        start = self._empty._replace(history=source.history, replaces=replaces)
        if await self._apply(source, batch, start, expected, reset=True):
            self._goal = self._unrepeated_through = batch.head

    async def _apply(
        self, source: Source, batch: Batch, start: Checkpoint, expected: Columns, *, reset: bool = False
    ) -> bool:
        """Apply a batch to tables that are at `start`, or are reset to it. Returns whether this call has done so."""
        position, epoch_us = await source.end_of(batch)
        end = start.counting(batch.events)._replace(position=position, epoch_us=epoch_us)
        # This comes after the batch was read, so it notices every stream that was deleted before the build met it.
        if start.replaces:
            others = await self._transact(self._tables.others)
            positions = [each.position for each in replaced(start.replaces, others).values()]
            if batch.next >= min(batch.head, max(positions, default=0)):
                await self._checks.require_replaceable(start.replaces, others)
                end = end._replace(replaces="")
        is_made = await self._commit(Change(expected, start, batch.events, end, reset))
        if self.saved.continues(end):
            self._reached = max(self.saved.position, batch.next)
        return is_made

    async def _commit(self, change: Change) -> bool:
        before = self.saved
        reached = await self._transact(partial(self._tables.commit, before, change))
        self._tables.waits.note_progress()
        if reached is not None:
            self._discards = False
        await self._load()
        if reached is None or self.saved.as_read() != reached.columns():
            self._unrepeated_through = 0
        # A batch can vanish once because another worker has just discarded the tables.
        is_undone = reached is not None and self.saved == before and before.as_read() != reached.columns()
        if is_undone and self._was_undone:
            raise ConfigError("transaction", MUST_COMMIT)
        self._was_undone = is_undone
        return reached is not None

    async def _pace_check(self, position: int, end: int) -> None:
        if self._reporter is not None:
            self._reporter.see_check(position)
            await self._reporter.report()
        self._pace(f"has checked its events up to position {position} of {end}", is_checking=True)

    def _pace(self, progress: str, *, is_checking: bool = False) -> None:
        """Log the progress if that is due. Raises Timeout if the time is up."""
        now_ms = self._runner.clock.monotonic_ms()
        if now_ms >= self._deadline_ms:
            raise self._timeout(is_checking=is_checking)
        if now_ms >= self._log_ms:
            log.info("projection %r %s", self._projection.name, progress)
            self._log_ms = now_ms + LOG_EVERY_MS
            self._has_logged = True

    def _timeout(self, *, is_checking: bool = False) -> Timeout:
        name = self._projection.name
        if is_checking or self._must_rebuild():
            return Timeout(
                f"projection {name!r} has not finished the checks before its tables change: run `follow`, or call "
                "`project` with timeout_ms=None, as when the program starts"
            )
        return Timeout(
            f"projection {name!r} is still catching up, at position {self._reached}: its progress is kept, so call "
            "`project` again, without discard_tables"
        )
