"""Tests that the checker of subscription deliveries reports every violation, with no false positives."""

from __future__ import annotations

from shoal_host.lab.history import DRAIN, History, Operation
from shoal_host.lab.history_checks import check_deliveries
from tests.support.fixtures.histories import append, stored

EVENTS = [("e0", 0, 1), ("e1", 1, 2), ("e2", 2, 3)]
STORED = stored(*EVENTS)
APPENDS = [append(n, n, n + 1, event) for n, event in enumerate(EVENTS)]


def operation(number, kind, events, client="consumer-1", outcome="applied"):
    done = number if outcome == "applied" else None
    return Operation(
        number=number,
        client=client,
        kind=kind,
        invoked_us=number,
        completed_us=done,
        outcome=outcome,
        events=tuple(events),
    )


def violations(*operations):
    return check_deliveries(History([*APPENDS, *operations], STORED))


def test_redelivered_events_are_not_a_violation() -> None:
    pulls = [
        operation(10, "pull", STORED[:2]),
        operation(11, "ack", STORED[:1]),
        operation(12, "pull", STORED[:2]),
    ]
    assert violations(*pulls, operation(13, "pull", STORED[1:], DRAIN)) == []


def test_missing_events_are_not_reported_without_a_drain() -> None:
    assert violations(operation(10, "pull", STORED[:1])) == []
    assert violations() == []


def test_an_event_that_was_left_out_is_found() -> None:
    (found,) = violations(operation(10, "pull", STORED[:1]), operation(11, "pull", STORED[2:], DRAIN))
    assert "event e1 at position 2 was never delivered" in found


def test_an_event_that_the_store_does_not_have_is_found() -> None:
    (other,) = stored(("e7", 7, 8))
    (found,) = violations(operation(10, "pull", [other]))
    assert "which the store does not have" in found


def test_a_settled_event_must_not_be_redelivered_in_the_drain() -> None:
    pulls = [
        operation(10, "pull", STORED),
        operation(11, "ack", STORED[:1]),
        operation(12, "pull", STORED, DRAIN),
    ]
    (found,) = violations(*pulls)
    assert "event e0 was settled by #11 of consumer-1" in found
    unanswered = operation(11, "ack", STORED[:1], outcome="unknown")
    assert violations(pulls[0], unanswered, pulls[2]) == []
