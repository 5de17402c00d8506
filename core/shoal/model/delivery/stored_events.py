"""Moves a subscription's events between the window and the table `parked`, so that failing streams take no room.

A row that is marked as `replaying` is a *replay*: the node will deliver it by itself. Only the other rows are parked.
A replay gets into the window in one of three ways:

- The *scan* reads all replays by position, after a start and after the owner has asked for some.
- A stream is *followed* when rows of it were stored, or when its failed event is settled. Its replays are then read by
  stream. In an ordered subscription, neither this nor the scan loads a row of a stream that has a failed event.
- A failed event that rests is *recalled* from memory, when its retry is about to go.

None of that protects the order. `hold_back` does, by storing each event that follows a row outside the window.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from itertools import islice

from shoal.model.delivery.intake import Intake
from shoal.model.delivery.item import READY, REPEATED_FAILURES, SETTLING, WAITING, Item
from shoal.model.delivery.reasons import BEHIND_EARLIER, BEHIND_FAILING, failures_of
from shoal.model.delivery.settlement import Settlement
from shoal.model.delivery.transitions import Transitions
from shoal.model.machine.commands import Parked
from shoal.types import MAX_VERSION


class StoredEvents:
    """Decides what is loaded and what is stored. Up to `most_failed` events may wait for a retry in the window."""

    def __init__(self, events: Transitions, intake: Intake, most_failed: int) -> None:
        self._events = events
        self._intake = intake
        self._most_failed = most_failed
        self.unchecked = events.unchecked
        self.scan_after: int | None = 0
        """The position after which the scan continues, or None if it has ended."""
        self._followed: dict[str, int] = {}
        """The position after which each followed stream may have replays to load. The longest waiting comes first."""

    # -- loading ---------------------------------------------------------------------------------

    @property
    def has_more(self) -> bool:
        """Whether the table may have replays that could be delivered now."""
        return self.scan_after is not None or (
            bool(self._followed) and not all(map(self._is_held_up, self._followed))
        )

    def has_room(self, page: int) -> bool:
        """Return whether further replays may be loaded, because at most about `page` of them wait in the window."""
        events = self._events
        settling = events.changes.settling
        # Failed events may wait for days, and new ones may never cease to come. So neither kind counts.
        waiting = len(events.window.replays) - len(events.failed.loaded) - events.in_flight - settling
        return waiting <= page and settling <= events.options.max_in_flight + 2 * self._most_failed

    def _is_held_up(self, stream_id: str) -> bool:
        return self._events.options.ordered and self._events.failed.has_stream(stream_id)

    def replay_requested(self) -> None:
        """Note that parked events were marked for a replay."""
        self.scan_after = 0
        # Only a replay that was inherited from the former leader can have crashed it, and this one is new.
        self._intake.maybe_poison_replays_through = 0

    def follow(self, stream_id: str, after: int) -> None:
        """Note that a stream may have replays to load after a position."""
        if not self._is_held_up(stream_id):
            self._followed[stream_id] = min(after, self._followed.get(stream_id, after))

    def take_followed(self, count: int) -> dict[str, int]:
        """Cease to follow up to `count` streams, and return after which position each must be read."""
        taken = {name: self._followed.pop(name) for name in [*islice(self._followed, count)]}
        return {name: after for name, after in taken.items() if not self._is_held_up(name)}

    def knows(self, position: int) -> bool:
        """Return whether the event at `position` is in the window, or rests."""
        return position in self._events.window or position in self._events.failed.resting

    def offer_failing(self, rows: Iterable[Parked], loaded: Container[int]) -> None:
        """Like `offer`, but take only the events that keep failing."""
        self.offer(filter(_keeps_failing, rows), loaded)

    def offer(self, rows: Iterable[Parked], loaded: Container[int] = ()) -> None:
        """Take replays, which ascend within each stream. Those at the positions in `loaded` may be outdated."""
        events = self._events
        intake = self._intake
        ordered = events.options.ordered
        # The rows behind these would only be stored again.
        stored = sorted((each for each in self.parking() if each.replaying), key=_position, reverse=True)
        leaving = {each.stream_id: each.position for each in stored}
        added: list[Item] = []
        for row in rows:
            position = row.position
            if position in loaded or self.knows(position):
                continue
            keeps_failing = _keeps_failing(row)
            # A row that is left out here is read again when its stream is followed.
            last = min(
                self._followed.get(row.stream_id, MAX_VERSION), leaving.get(row.stream_id, MAX_VERSION)
            )
            if not keeps_failing and (self._is_held_up(row.stream_id) or (ordered and position > last)):
                continue
            item = intake.replay_of(row)
            if keeps_failing and not intake.is_poison(item):
                events.failed.rest(item)
            else:
                intake.add_replay(item)
                added.append(item)
        intake.park_poison(added)

    @property
    def must_recall(self) -> bool:
        """Whether the next retry is that of a resting event, which can be recalled now."""
        return bool(self._events.turns) and bool(self._recallable(self._events.turns.front(1)))

    def recall_next(self, count: int) -> None:
        """Recall those of the next `count` retries that rest."""
        if self._events.failed.resting:
            # Half of the limit is left, so that `make_room` does not store them again before their turn.
            self.recall(self._events.turns.front(min(count, max(1, self._most_failed // 2))))

    def recall(self, positions: Iterable[int]) -> None:
        """Bring the events at `positions` back into the window, if they rest."""
        for item in self._recallable(positions):
            self._intake.add_replay(item)

    def _recallable(self, positions: Iterable[int]) -> list[Item]:
        resting = self._events.failed.resting
        # An event that has just begun to rest stays in the window until its row is stored.
        return [resting[at] for at in positions if at in resting and at not in self._events.window]

    def note_removal(self, position: int) -> None:
        """Forget a resting event that is being removed. If its row stays after all, it is read again."""
        for item in self._recallable([position]):
            self._events.failed.forget(position)
            self._events.turns.discard(position)
            self.follow(item.stream_id, 0)

    # -- storing ---------------------------------------------------------------------------------

    def parking(self) -> list[Parked]:
        """Return the rows of the events that are on their way from the window to the table."""
        window = self._events.window
        return [each for each in self._events.changes.parking() if not window[each.position].is_removed]

    @property
    def awaits_settlement(self) -> bool:
        """Whether a stream will be followed, or an event can be recalled, once the pending changes are stored."""
        events = self._events
        if not events.changes.settling:
            return False
        return bool(events.changes.parking()) or any(
            each.state == SETTLING for each in events.failed.loaded.values()
        )

    def hold_back(self, firsts: Iterable[Parked]) -> None:
        """Store the waiting events that follow one of `firsts` in its stream, as replays if that one is a replay.

        `firsts` must have the first row outside the window of each stream that is `unchecked` or was just offered.
        """
        for first in firsts:
            later = (
                each
                for each in self._events.window.of_stream(first.stream_id)
                if each.position > first.position
            )
            self._store_waiting(later, BEHIND_EARLIER, replaying=first.replaying)
        self.unchecked.clear()

    def _store_waiting(self, items: Iterable[Item], reason: str, *, replaying: bool) -> None:
        for item in items:
            if item.state in (READY, WAITING):
                self._events.park(item, reason, replaying=replaying)

    def make_room(self, page: int) -> None:
        """Store failed events and those behind them, if they keep others out. `page` is as in `has_room`."""
        events = self._events
        failed = events.failed.loaded
        if not failed:
            return
        keeps_replays_out = not self.has_room(page) and self.has_more
        if len(failed) <= self._most_failed and self._intake.capacity() and not keeps_replays_out:
            return
        for item in [each for each in failed.values() if each.state == WAITING or each.is_retry]:
            if item.after is not None:
                self._store_waiting(item.later(), f"{BEHIND_FAILING}{item.position}", replaying=True)
        waiting = [each for each in failed.values() if each.state == WAITING and not each.is_passed_over]
        if len(waiting) > self._most_failed:
            for item in waiting:
                events.rest(item)

    def note_settlement(self, settlement: Settlement) -> None:
        """Follow the streams that may continue, now that the events of `settlement` leave the window."""
        events = self._events
        failed = events.failed
        if failed.loaded:
            for item in events.window.at(at for at in settlement.before if at in failed.loaded):
                failed.forget(item.position)
                if events.options.ordered:
                    self.follow(item.stream_id, 0)
        for row in settlement.park:
            # Even a row that was parked may be marked for a replay by now.
            if row.position in settlement.before and row.position not in failed.resting:
                self.follow(row.stream_id, row.position - 1)


def _keeps_failing(row: Parked) -> bool:
    return failures_of(row)[0] >= REPEATED_FAILURES


def _position(row: Parked) -> int:
    return row.position
