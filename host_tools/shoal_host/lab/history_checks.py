"""Consistency checkers for a `History`. Each returns one sentence per violation, naming the operations involved.

Linearizability requires a total order of operations that respects real time (Herlihy and Wing, 1990). The store is a
single log whose positions give that order, so no search is needed:

- An event's linearization point is its position.
- A read or a version conflict reports the latest event that it saw, and is ordered directly after that event.
- If operation A completed before operation B began, A's point must not be later than B's.

A `History` has the clients' `operations`, and the events that the store held at the end (`final`), which `by_id`,
`by_position` and `streams` index. `sent` maps each event id to the appends that tried to store it.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from shoal.types import ANY_VERSION, NO_STREAM, STREAM_EXISTS
from shoal_host.lab.history import DRAIN, History, HistoryEvent, Operation

_MAX_VIOLATIONS: Final = 20
"""The most violations that one checker reports. A single bug may cause thousands."""


def check(history: History) -> list[str]:
    """Run all checkers, and return at most `_MAX_VIOLATIONS` violations from each."""
    found: list[str] = []
    checkers = (check_kept, check_unique, check_order, check_expected, check_reads, check_linearizable)
    for checker in (*checkers, check_deliveries):
        violations = checker(history)
        found += violations[:_MAX_VIOLATIONS]
        if len(violations) > _MAX_VIOLATIONS:
            found.append(f"and {len(violations) - _MAX_VIOLATIONS:,} more of this kind ({checker.__name__})")
    return found


def check_kept(history: History) -> list[str]:
    """Check that every acknowledged event is stored unchanged, at its acknowledged version and position."""
    found = []
    for operation in history.appends:
        if not operation.applied:
            continue
        for event in operation.events:
            kept = history.by_id.get(event.event_id)
            if kept is None:
                if not history.may_be_deleted(event):
                    found.append(f"event {event.event_id} was acknowledged to {operation} and is lost")
            elif kept != event:
                found.append(
                    f"event {event.event_id} was {_difference(event, kept)}, by the ack of {operation}"
                )
    return found


def check_unique(history: History) -> list[str]:
    """Check that each stored event was sent, was not refused, and is stored once, and that appends are atomic."""
    counts = Counter(event.event_id for event in history.final)
    found = [
        f"event {event_id} is there {count} times, sent by {_senders(history, event_id)}"
        for event_id, count in counts.items()
        if count > 1
    ]
    for event in history.by_id.values():
        sent = history.sent.get(event.event_id)
        if sent is None:
            found.append(f"event {event.event_id} at position {event.position} was never sent")
        elif sent.refused:
            found.append(f"event {event.event_id} is stored, but {sent.first} was reported as not applied")
        elif not any(_same(event, other) for operation in sent.operations for other in operation.events):
            found.append(f"event {event.event_id} is stored with other content than {sent.first} sent")
    for operation in history.appends:
        stored = [event for event in operation.events if event.event_id in history.by_id]
        if 0 < len(stored) < len(operation.events) and not history.may_be_deleted(operation.events[0]):
            found.append(f"only {len(stored)} of {len(operation.events)} events of {operation} are stored")
    return found


def check_order(history: History) -> list[str]:
    """Check that versions and positions have no gaps, and that positions follow the real-time order of operations."""
    found = []
    for stream_id, events in history.streams.items():
        first = min(events) if stream_id in history.deletes else 0
        last = max(events)
        found += [
            f"stream {stream_id} has no version {version}, although it reaches version {last}"
            for version in range(first, last)
            if version not in events
        ]
        positions = [events[version].position for version in sorted(events)]
        if positions != sorted(positions):
            found.append(f"positions of stream {stream_id} do not grow with its versions")
        twice = sum(event.stream_id == stream_id for event in history.final) - len(events)
        # If an event id is stored twice, `check_unique` reports that instead.
        if twice and len(history.by_id) == len(history.final):
            found.append(f"stream {stream_id} has {twice} events with the version of another event")
    found += _gaps(history)
    previous = 0
    for event in history.final:
        if event.position <= previous:
            found.append(
                f"event {event.event_id} at position {event.position} comes after position {previous}"
            )
        previous = event.position
    found += [
        f"{earlier.operation} was complete before {later.operation} began, but has position "
        f"{earlier.low // 2}, which is not before {later.high // 2:.0f}"
        for earlier, later in _contradictions(_events(history))
    ]
    return found


def check_expected(history: History) -> list[str]:
    """Check that an append that expected version N stored its first event at version N + 1."""
    found = []
    for operation in history.appends:
        if operation.expected_version == ANY_VERSION or operation.outcome == "not-applied":
            continue
        first = history.by_id.get(operation.events[0].event_id)
        if first is None or operation is not _only_sender(history, first.event_id):
            continue
        version = first.version
        expected = operation.expected_version
        deleted = first.stream_id in history.deletes
        if expected == STREAM_EXISTS:
            if version == 0:
                found.append(f"{operation} expected an existing stream, but created it")
        # Versions continue after a delete, so a stream that is created again does not begin at 0.
        elif version != expected + 1 and not (expected == NO_STREAM and deleted):
            found.append(f"{operation} expected version {expected}, but is stored at version {version}")
    return found


def check_reads(history: History) -> list[str]:
    """Check that every read, at any consistency, returned the stored events in order and without gaps."""
    found = []
    for operation in history.operations:
        if operation.applied and operation.kind in {"read", "read_all"}:
            # Walk through the returned and the finally stored events side by side. An event `may_be_deleted` if a
            # delete of its stream may have followed its append, and either side is then allowed to lack it.
            wanted = _range(history, operation)
            for event in operation.events:
                if event.event_id not in history.by_id and history.may_be_deleted(event):
                    continue
                expected = next(wanted, None)
                while expected is not None and expected != event and history.may_be_deleted(expected):
                    expected = next(wanted, None)
                if expected != event and not history.may_be_deleted(event):
                    there = "nothing" if expected is None else _describe_event(expected)
                    found.append(f"{operation} returned {_describe_event(event)} where the store has {there}")
                    break
            else:
                # A page may end early because of its limits, so only an empty result is certainly too short.
                rest = next(wanted, None)
                if not operation.events and rest is not None and not history.may_be_deleted(rest):
                    found.append(f"{operation} returned nothing where the store has {_describe_event(rest)}")
    return found


def check_linearizable(history: History) -> list[str]:
    """Check that linearizable reads and version conflicts respect real time.

    Each must reflect every operation that completed before it began, and none that began after it completed.
    """
    points = [*_events(history), *_observations(history)]
    found = [
        f"{point.operation} reported a head that the store never had: {point.reported}"
        for point in points
        if point.low > point.high
    ]
    points = [point for point in points if point.low <= point.high]
    for earlier, later in _contradictions(points):
        # `check_order` reports the contradictions between two stored events.
        if earlier.reported or later.reported:
            found.append(
                f"{earlier.operation}{_describe_report(earlier)} was complete before {later.operation} began"
                f"{_describe_report(later)}, which is older"
            )
    return found


def check_deliveries(history: History) -> list[str]:
    """Check that every event delivered to a subscriber exists in the store.

    A test may end with a drain, in which one client consumes all remaining events. In that case, also check that no
    event was missed, and that the drain received no event that was already acknowledged. Duplicates before the drain
    are allowed, because a deposed leader may still deliver events.
    """
    pulls = [each for each in history.operations if each.kind == "pull" and each.applied]
    delivered: set[str] = set()
    found: list[str] = []
    for pull in pulls:
        for event in pull.events:
            delivered.add(event.event_id)
            if history.by_position.get(event.position) != event and not history.may_be_deleted(event):
                found.append(f"{pull} delivered {event}, which the store does not have")
    drained = [pull for pull in pulls if pull.client == DRAIN]
    if drained:
        found += _undelivered(history, delivered)
        found += _redelivered(history, drained)
    return found


def _undelivered(history: History, delivered: set[str]) -> list[str]:
    return [
        f"event {event.event_id} at position {event.position} was never delivered"
        for event in history.final
        if event.event_id not in delivered
    ]


def _redelivered(history: History, drained: list[Operation]) -> list[str]:
    acks = [each for each in history.operations if each.kind == "ack" and each.applied]
    settled = {event.event_id: ack for ack in acks if ack.client != DRAIN for event in ack.events}
    return [
        f"event {event.event_id} was settled by {settled[event.event_id]}, and delivered again by {pull}"
        for pull in drained
        for event in pull.events
        if event.event_id in settled
    ]


@dataclass(frozen=True, slots=True)
class _Point:
    """The range, `low` to `high`, in which an operation's linearization point may lie.

    The bounds are doubled event positions: 2 * p is the event at position p, and 2 * p + 1 is the gap after that event.
    """

    operation: Operation
    low: int
    high: float
    invoked_us: int
    completed_us: float
    """It is infinite for an append that was never acknowledged, which may have taken effect at any later time."""
    reported: str = ""
    """The head or version that a read or a conflict reported, in words. It is empty for a stored event."""


def _events(history: History) -> list[_Point]:
    points = []
    for event in history.by_id.values():
        sent = history.sent.get(event.event_id)
        if sent is not None:
            ack = sent.acked
            done_us = math.inf if ack is None or ack.completed_us is None else ack.completed_us
            place = event.position * 2
            points.append(_Point(ack or sent.first, place, place, sent.first.invoked_us, done_us))
    return points


def _observations(history: History) -> Iterator[_Point]:
    for operation in history.operations:
        done_us = operation.completed_us
        # The final events of a deleted stream no longer show when it had which version.
        if done_us is None or operation.stream_id in history.deletes:
            continue
        read = operation.applied and operation.consistency == "linearizable"
        if read and operation.kind == "read_all" and operation.position is not None:
            point = operation.position * 2 + 1
            reported = f"head {operation.position}"
            yield _Point(operation, point, point, operation.invoked_us, done_us, reported)
        elif operation.version is not None and (operation.conflict or (read and operation.kind == "read")):
            stream = history.streams.get(operation.stream_id, {})
            last = stream.get(operation.version)
            following = stream.get(operation.version + 1)
            # The stream had this version from just after that event until just before its next one.
            low = 1 if last is None else last.position * 2 + 1
            high = math.inf if following is None else following.position * 2 - 1
            if last is None and operation.version != NO_STREAM:
                high = 0  # the stream never had this version, so make the range `low` to `high` empty
            reported = f"version {operation.version} of {operation.stream_id}"
            yield _Point(operation, low, high, operation.invoked_us, done_us, reported)


def _contradictions(points: Iterable[_Point]) -> Iterator[tuple[_Point, _Point]]:
    """Yield pairs of operations that violate linearizability.

    In each pair, the first operation completed before the second began, yet cannot be ordered before it. The check
    gives each operation the earliest linearization point that real time allows. A valid order exists if every such
    point lies between its operation's `low` and `high`. The check takes O(n log n).
    """
    # A heap of the operations in progress, ordered by completion time. Each entry is (completion time, sequence number,
    # assigned linearization point, the operation that forced that point).
    running: list[tuple[float, int, int, _Point]] = []
    # The highest point of any completed operation, and the operation that forced it. No later one may precede it.
    latest_place = 0
    latest_cause = None
    for number, point in enumerate(sorted(points, key=lambda point: point.invoked_us)):
        while running and running[0][0] < point.invoked_us:
            _, _, place, cause = heapq.heappop(running)
            if place > latest_place:
                latest_place = place
                latest_cause = cause
        if latest_cause is not None and latest_place > point.high:
            yield latest_cause, point
            continue
        place, forced = (
            (latest_place, latest_cause)
            if latest_cause is not None and latest_place > point.low
            else (point.low, point)
        )
        heapq.heappush(running, (point.completed_us, number, place, forced))


def _gaps(history: History) -> Iterator[str]:
    """Yield a violation for each missing position that the deletion of a stream cannot explain."""
    if not history.final:
        return
    # `final` rightly lacks the events that the store wrote itself (`system`), and those that may have been deleted.
    gone = history.system | {
        event.position
        for operation in history.appends
        if operation.applied
        for event in operation.events
        if history.may_be_deleted(event)
    }
    # An event with an unknown outcome may have been stored and then deleted. Each can explain one missing position.
    unsure = sum(
        sent.acked is None and not sent.refused and event_id not in history.by_id
        for event_id, sent in history.sent.items()
        if any(operation.stream_id in history.deletes for operation in sent.operations)
    )
    last = max(history.by_position)
    missing = [n for n in range(1, last) if n not in history.by_position and n not in gone]
    for position in missing[unsure:]:
        yield f"nothing is at position {position}, but the store continues to {last}"


def _range(history: History, operation: Operation) -> Iterator[HistoryEvent]:
    """Return the stored events that a read could have returned.

    These events range from the read's starting point to the head of the stream or store that the read reported.
    """
    if operation.kind == "read":
        stream = history.streams.get(operation.stream_id, {})
        head = -1 if operation.version is None else operation.version
        return (stream[n] for n in range(operation.after, head + 1) if n in stream)
    store = history.by_position
    head = operation.position or 0
    return (store[n] for n in range(operation.after + 1, head + 1) if n in store)


def _only_sender(history: History, event_id: str) -> Operation | None:
    """The operation that tried to append the event, or None if several operations did."""
    operations = history.sent[event_id].operations
    return operations[0] if len(operations) == 1 else None


def _same(event: HistoryEvent, other: HistoryEvent) -> bool:
    return (event.stream_id, event.event_id, event.content) == (
        other.stream_id,
        other.event_id,
        other.content,
    )


def _senders(history: History, event_id: str) -> str:
    sent = history.sent.get(event_id)
    return "nobody" if sent is None else " and ".join(map(str, sent.operations))


def _describe_event(event: HistoryEvent) -> str:
    return f"event {event.event_id} ({event.stream_id}@{event.version}, position {event.position})"


def _difference(event: HistoryEvent, kept: HistoryEvent) -> str:
    parts = [
        f"{name} {getattr(event, name)!r}, is {name} {getattr(kept, name)!r} now"
        for name in ("stream_id", "version", "position", "content")
        if getattr(event, name) != getattr(kept, name)
    ]
    return " and ".join(parts)


def _describe_report(point: _Point) -> str:
    return f", which reported {point.reported}," if point.reported else f" (position {point.low // 2})"
