"""Checks a history against the promises of the manual. It knows nothing of the store's code."""

from __future__ import annotations

from typing import Final

from tests.support.promises import completeness_promises as completeness
from tests.support.promises import delivery_promises as delivery
from tests.support.promises import progress_promises as progress
from tests.support.promises import reading_promises as reading
from tests.support.promises.facts import Facts, Violation
from tests.support.promises.history import History

OF_EACH_EVENT: Final = (
    delivery.order,
    delivery.one_holder,
    delivery.attempts,
    delivery.answers,
    delivery.outdated_leases,
    delivery.no_repeat,
    delivery.stays_parked,
    completeness.at_rest,
    completeness.protection,
    completeness.protection_of_states,
    completeness.caught_up,
    progress.progress,
    progress.only_for_the_owner,
    reading.visibility,
)
OF_THE_WHOLE: Final = (
    delivery.limit_in_flight,
    delivery.leases_end,
    completeness.end_of_protection,
    completeness.losses,
    completeness.nothing_left,
    progress.lag,
    reading.sequences,
    reading.conditions,
)


def violations(history: History) -> list[Violation]:
    """Return the broken promises, the earliest first. The history must end with `come_to_rest` and the losses."""
    facts = Facts(history)
    found = [violation for check in OF_THE_WHOLE for violation in check(facts)]
    for event, life in facts.lives.items():
        for promise, details, call in (finding for check in OF_EACH_EVENT for finding in check(facts, life)):
            found.append(Violation(promise, f"{event} {details}", call, event))
    return sorted(found, key=lambda each: each.call.ended)
