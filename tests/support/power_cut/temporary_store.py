"""A store that is repeatedly created, filled and dropped. Each step must be durable once it is acknowledged."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from shoal.node.node import Node
from shoal.storage.recovery import Opened
from shoal.types import ANY_VERSION, NewEvent
from tests.support.power_cut.check import Problem, bounds, read
from tests.support.power_cut.workload import Requested, Responded

TEMPORARY: Final = "passing"
EVENTS: Final = 3


class TemporaryStore:
    """A store that is repeatedly created, filled and dropped.

    `states` has the data of the store's events after each step, or None where the store did not exist.
    """

    def __init__(self, mark: Callable[[object], None]) -> None:
        self.states: list[tuple[int, ...] | None] = [None]
        self._mark = mark
        self._must_outlive = 0
        """The store is not dropped while the journal still has this entry."""

    async def resume(self, node: Node) -> None:
        """Takes the events that survived a power cut as the initial expected state."""
        if TEMPORARY in node.stores:
            found = await node.store(TEMPORARY).streams.read_all(None, 10_000)
            self.states = [tuple(event.data for event in found)]

    async def step(self, node: Node) -> None:
        """Creates, fills or drops the store, depending on its state."""
        now, number = self.states[-1], len(self.states)
        if now and node._journal.first_index <= self._must_outlive:
            return
        self._mark(Requested(TEMPORARY, number, ()))
        if now is None:
            await node.create_store(TEMPORARY)
            self.states.append(())
        elif not now:
            events = [NewEvent("passed", number) for _ in range(EVENTS)]
            await node.store(TEMPORARY).streams.append("s", ANY_VERSION, events)
            self.states.append((number,) * EVENTS)
            # A store's file matters only once the journal cannot rebuild it, so every second store waits for that.
            self._must_outlive = node._journal.last_index if self.states.count(None) % 2 == 0 else 0
        else:
            await node.drop_store(TEMPORARY)
            self.states.append(None)
        self._mark(Responded(TEMPORARY, number, number))


class TemporaryStoreHistory:
    """The states that a `TemporaryStore` went through, used to check the data after a simulated power cut."""

    def __init__(self, temporary: TemporaryStore, marks: Iterable[object]) -> None:
        self._states = temporary.states
        self._bounds = list(bounds(TEMPORARY, 0, marks))

    def check(self, opened: Opened, marks: Sequence[object]) -> None:
        """Checks that the store holds every acknowledged change, and no unrequested change. Raises Problem."""
        least, most = self._bounds[len(marks)]
        found = None
        if TEMPORARY in opened.engine.stores:
            found = tuple(int(row[6]) for row in read(opened, TEMPORARY).rows)
        if found not in self._states[least : most + 1]:
            raise Problem(
                f"store {TEMPORARY} holds {found}, steps {least} to {most}: {self._states[least : most + 1]}"
            )

    def check_end(self, opened: Opened) -> None:
        """Checks that the store is in its final state. Raises Problem."""
        everything = len(self._bounds) - 1
        self.check(opened, [None] * everything)
