"""The checker names the promise that a made-up history breaks, and accepts what overlapping calls allow."""

from __future__ import annotations

from typing import Any

import pytest

from shoal.errors import LeaseExpired, Timeout
from shoal.types import SubscriptionOptions
from tests.support.promises.checker import violations
from tests.support.promises.history import History, Leased, Ref
from tests.support.promises.observer import Figures, Listing, LossRecord

Step = tuple[str, Any, dict[str, Any]]
"""The kind of a call, its result or the class of its error, and its arguments."""

A0, A1 = Ref("a", 0, 1), Ref("a", 1, 2)
OPTIONS = SubscriptionOptions(ordered=True, max_retries=1, max_in_flight=1)


def leased(event: Ref, attempt: int) -> Leased:
    return Leased(event, attempt, f"{event}/{attempt}")


def pull(*events: Ref, attempt: int = 1, by: str = "x") -> Step:
    return "pull", [leased(each, attempt) for each in events], {"consumer": by}


def answer(action: str, event: Ref, attempt: int = 1, outcome: object = None) -> Step:
    return "answer", outcome, {"action": action, "events": (leased(event, attempt),)}


def processed(event: Ref, attempt: int = 1) -> list[Step]:
    return [pull(event, attempt=attempt), answer("ack", event, attempt)]


def scavenge(first_version: int, *, force: bool) -> Step:
    return "shorten", first_version, {"stream": "a", "keep": 1, "force": force}


def at_rest(*parked: Ref, replaying: tuple[Ref, ...] = ()) -> Step:
    return "parked", Listing([*parked], [*replaying]), {"at_rest": True}


def lost(events: int) -> Step:
    return "losses", [LossRecord(("a",), events)], {}


def wait(outcome: object = None) -> Step:
    return "wait", outcome, {"position": 2, "stream": None}


DELETE: Step = ("delete", None, {"stream": "a", "force": True})
LEAVE: Step = ("leave", None, {"consumer": "x"})
REPLAY: Step = ("replay", 2, {"event": None})
BOTH = [*processed(A0), *processed(A1)]


def begun(voucher: str | None = None) -> History:
    """Return a history with two events, and with the calls whose last result the checker asks for."""
    history = History(OPTIONS, lambda: 0)
    extend(
        history,
        ("losses", [], {}),
        ("stats", {"lag": 0}, {}),
        ("wait", None, {"position": 0, "stream": None}),
    )
    extend(history, at_rest(), *(("append", [each], {"voucher": voucher}) for each in (A0, A1)))
    return history


def extend(history: History, *steps: Step) -> None:
    """Add calls that do not overlap."""
    for kind, outcome, given in steps:
        with history.record(kind, LeaseExpired, Timeout, **given) as call:
            if isinstance(outcome, type):
                raise outcome("made up")
            call.result = outcome


def broken(history: History) -> set[str]:
    return {each.promise for each in violations(history)}


@pytest.mark.parametrize(
    ("promise", "steps"),
    [
        ("order", [pull(A1)]),
        ("one holder", [*processed(A0), pull(A1), pull(A1, attempt=2, by="y"), LEAVE]),
        ("attempts", [pull(A0, attempt=2), LEAVE, pull(A0)]),
        ("refused", [pull(A0), answer("ack", A0, outcome=LeaseExpired)]),
        ("outdated", [pull(A0), LEAVE, pull(A0, attempt=2, by="y"), answer("ack", A0)]),
        ("lease", [pull(A0, A1), answer("retry", A0), ("stats", {"lag": 2, "in_flight": 1}, {})]),
        ("repeat", [*processed(A0), pull(A0, attempt=2)]),
        ("removed", [DELETE, lost(2), pull(A0)]),
        ("not parked", [pull(A0), answer("park", A0), pull(A0, attempt=2)]),
        ("in flight", [pull(A0, A1)]),
        ("listed", [at_rest(replaying=(A0, A1))]),
        ("parked", [pull(A0), answer("retry", A0), at_rest(A0, A1)]),
        ("parked", [pull(A0), answer("park", A0), REPLAY, *processed(A0, 2), at_rest(A1)]),
        ("parked", [pull(A0), answer("park", A0), ("discard", 1, {"event": A0}), at_rest(A1)]),
        ("lag", [("figures", Figures(1, 0, []), {})]),
        ("lag", [*processed(A0), ("figures", Figures(2, 0, []), {})]),
        ("lag", [("figures", Figures(2, 1, []), {})]),
        ("starved", [("outage", Figures(2, 0, []), {"stream": "b"})]),
        ("not retried", [("outage", Figures(2, 0, []), {"stream": "a"})]),
        ("skipped", [*processed(A0), at_rest()]),
        ("protection", [scavenge(1, force=False), lost(1)]),
        ("protection", [pull(A0), answer("park", A0), scavenge(1, force=False), lost(1)]),
        ("protection", [("delete", None, {"stream": "a", "force": False}), lost(2)]),
        (
            "protection",
            [
                *BOTH,
                ("hold", None, {"holder": "projection", "stream": None, "after": 0}),
                scavenge(1, force=False),
            ],
        ),
        ("kept", [*processed(A0), scavenge(0, force=False)]),
        ("loss", [pull(A0), DELETE, LEAVE, lost(1)]),
        ("loss", [pull(A0), DELETE, LEAVE, ("losses", [], {"given_back": True}), lost(2)]),
        ("false loss", [pull(A0), DELETE, answer("ack", A0), lost(2)]),
        ("caught up", [*processed(A0), wait()]),
        ("caught up", [("stats", {"lag": 0}, {})]),
        ("behind", [*BOTH, wait(Timeout)]),
        ("read", [("read", [A1], {"stream": None})]),
        ("tail", [("tail", A1, {"after": 0})]),
    ],
)
def test_a_broken_promise_is_named(promise: str, steps: list[Step]) -> None:
    history = begun()
    extend(history, *steps)
    assert promise in broken(history)


def test_a_voucher_that_is_redeemed_twice_is_noticed() -> None:
    assert broken(begun(voucher="gift")) == {"condition"}


@pytest.mark.parametrize(("overlaps", "promises"), [(True, set()), (False, {"order"})])
def test_an_acknowledgement_counts_for_a_pull_that_it_overlaps(overlaps: bool, promises: set[str]) -> None:
    history = begun()
    extend(history, pull(A0), LEAVE)
    with history.record("pull", consumer="y") as call:
        call.result = [leased(A1, 1)]
        extend(history, *[answer("ack", A0)] * overlaps)
    extend(history, *[answer("ack", A0)] * (not overlaps))
    assert broken(history) == promises
