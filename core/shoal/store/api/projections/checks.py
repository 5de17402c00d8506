"""Compares what tables include with what the store has, before the tables are emptied, replaced or continued."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from msgspec import structs

from shoal.base.text import counted
from shoal.errors import BeginningRemoved, OtherHistory
from shoal.model.reads.selection import filter_of
from shoal.store.api.projections.checkpoint import Checkpoint
from shoal.store.api.projections.definition import Projection
from shoal.store.api.projections.runner import Runner
from shoal.store.api.projections.source import Source
from shoal.types import Event

_BEGINNING = Checkpoint()


class _Missing(NamedTuple):
    """How many more events the tables include than the store has. Each number is negative if the store has more."""

    kept: int
    forgettable: int


class Checks:
    """The checks of one call. `pace` gets the position that a long check has reached, and the one at which it ends."""

    def __init__(
        self, runner: Runner, projection: Projection[Any], pace: Callable[[int, int], Awaitable[None]]
    ) -> None:
        self._runner = runner
        self._projection = projection
        self._pace = pace

    async def require_reproducible(
        self, source: Source, saved: Checkpoint, since: Checkpoint = _BEGINNING
    ) -> None:
        """Raise BeginningRemoved if a rebuild would lose an event that the tables have gained since `since`."""
        if (missing := (await self._missing(source, saved, since)).kept) > 0:
            stays = f"stays at revision {saved.revision}, because its tables"
            raise self._would_lose(stays, missing, f"run the code of revision {saved.revision} again")

    async def require_replaceable(self, name: str, others: Mapping[str, Checkpoint]) -> None:
        """Raise BeginningRemoved or OtherHistory if new tables would lose an event of the projection `name`."""
        for each, former in replaced(name, others).items():
            try:
                missing = (await self._missing_in_any_history(former)).kept
            except OtherHistory as error:
                if name not in others:
                    continue  # Those tables may belong to another store.
                error.add_note(f"The tables in question are those of {each!r}, which it replaces.")
                raise
            if missing > 0 and name in others:
                raise self._would_lose(
                    f"cannot replace {each!r}, whose tables", missing, f"keep using {each!r}"
                )
            if missing > 0:
                refusal = (
                    f"replaces {name!r}, which has no tables here. If {each!r} is meant, then its tables"
                )
                raise self._would_lose(
                    refusal, missing, f"keep using {each!r}. If it is not, remove `replaces`"
                )

    async def _missing_in_any_history(self, saved: Checkpoint) -> _Missing:
        source = Source(self._runner, self._projection, saved.history)
        try:
            await source.require_same_past(saved)
            return await self._missing(source, saved, _BEGINNING)
        except OtherHistory as error:
            return await self.require_taken_over(saved, error)

    async def require_taken_over(self, saved: Checkpoint, error: OtherHistory) -> _Missing:
        """Raise OtherHistory unless the past of the tables is unchanged in the history that `error` has found."""
        if error.shared_through is None:
            raise error
        source = Source(self._runner, self._projection, error.actual_history)
        if saved.position > error.shared_through:
            reason = (
                f"the store was restored from a backup that ends at position {error.shared_through}, but its tables "
                f"have reached {saved.position}. Restore a later backup before anything is appended here, or an "
                "earlier backup of the tables"
            )
            raise source.refusal(error, reason)
        await source.require_same_past(saved)
        missing = await self._missing(source, saved, _BEGINNING)
        if returned := -sum(each for each in missing if each < 0):
            reason = (
                f"the restore has brought back {counted(returned, 'event')} that its tables lack. If you have "
                "deleted their streams since the backup, delete them again"
            )
            raise source.refusal(error, reason)
        return missing

    async def require_no_repeat(self, source: Source, saved: Checkpoint, events: Sequence[Event]) -> bool:
        """Raise OtherHistory if the tables may include the deleted originals of any of `events`.

        Returns whether the tables have turned out to include no deleted event at all.
        """
        if not saved.events:
            return True
        if (returned := await source.first_returned(events)) is None:
            return False
        if max(await self._missing(source, saved, _BEGINNING)) > 0:
            raise source.would_repeat(returned)
        return True

    async def first_passed(self, saved: Checkpoint, types: tuple[str, ...]) -> str | None:
        """Describe the first event of these types that the tables have passed, if there is one."""
        selection = structs.replace(self._projection.selection, types=types, query=None)
        source = Source(self._runner, replace(self._projection, selection=selection), saved.history)
        after = 0
        while after < saved.position:
            batch = await source.batch(after)
            if batch.events and (first := batch.events[0]).position <= saved.position:
                return f"{first.event_type!r} at position {first.position}"
            if batch.events or batch.next >= batch.head:
                break
            after = batch.next
        return None

    async def _missing(self, source: Source, saved: Checkpoint, since: Checkpoint) -> _Missing:
        stored = saved._replace(events=since.events, forgettable=since.forgettable)
        async for page in source.pages(filter_of(saved.selection), since.position, saved.position):
            stored = stored.counting(
                [event for event in page.events if event.position <= saved.position and not event.lost]
            )
            if page.next < saved.position:
                await self._pace(page.next, saved.position)
        forgettable = saved.forgettable - stored.forgettable
        return _Missing(saved.events - stored.events - forgettable, forgettable)

    def _would_lose(self, refusal: str, missing: int, remedy: str) -> BeginningRemoved:
        return BeginningRemoved(
            "",
            0,
            f"projection {self._projection.name!r} {refusal} include {counted(missing, 'event')} that the store has "
            f"deleted or removed. To keep those rows, {remedy}. To give them up, call "
            "project(..., discard_tables=True) once, with allow_removed=True if retention or scavenging has removed "
            "them. If such streams are meant to go, name them in `may_forget` before that call, and they will stop no "
            "later rebuild",
        )


def replaced(name: str, others: Mapping[str, Checkpoint]) -> Mapping[str, Checkpoint]:
    """Return the checkpoints of the tables whose events the replacement of `name` must have."""
    # The name is missing in a new database, but also if it is misspelled. Then it may stand for any other projection.
    if name not in others:
        return others
    found: dict[str, Checkpoint] = {}
    # Unfinished tables also stand for those that they were to replace.
    while name in others and name not in found:
        found[name] = others[name]
        name = others[name].replaces
    return found
