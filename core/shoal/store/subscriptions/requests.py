"""Checks the requests to a store's subscriptions."""

from __future__ import annotations

from typing import Any

from shoal.errors import (
    InvalidRequest,
    NoLeader,
)
from shoal.model.delivery.definitions import round_numbers
from shoal.model.encoding.names import check_text
from shoal.model.machine.commands import (
    Definition,
)
from shoal.model.machine.feature_levels import SELECTORS_EXACT
from shoal.model.machine.subscriptions import (
    Owner,
    SubscriptionState,
    output_name,
)
from shoal.store.common.checks import check_each, check_range
from shoal.store.pipeline.context import StoreContext

MAX_DELAY_MS = 86_400_000
REASON_BYTES = 1_000
MAX_LEASES = 10_000


def as_stored(context: StoreContext, name: str, definition: Definition) -> Definition:
    """Return the subscription's definition as it will be stored.

    At feature level 1, the numbers in the event selector are rounded. At later levels they stay exact. However, an
    existing subscription that was created with rounded numbers keeps them.
    """
    rounded = round_numbers(definition)
    known = context.memory.subscriptions.get(name)
    if context.leadership.feature_level < SELECTORS_EXACT:
        return rounded
    return rounded if known is not None and known.definition.selector == rounded.selector else definition


def check_key(key: tuple[object, ...]) -> None:
    """Raise InvalidRequest unless `key` is a name, or a type and a name."""
    if len(key) not in {1, 2} or not (isinstance(key[-1], str) and isinstance(key[0], str | None)):
        raise InvalidRequest("identify a subscription by its name, or by its type and name", pointer="name")


def not_leading(context: StoreContext) -> NoLeader:
    """Return the error for a delivery that was asked of a follower."""
    leader = context.leadership.leader
    where = "there is no leader now" if leader is None else f"the leader is {leader}"
    return NoLeader(f"only the leader delivers events, and {where}", leader=leader)


def refuse_output(state: SubscriptionState) -> SubscriptionState:
    """Return `state`. Raises InvalidRequest if the subscription is managed by an output connector."""
    if state.owner is Owner.OUTPUT:
        output = output_name(state)
        raise InvalidRequest(
            f"this subscription holds the progress of the output {output!r}: use `shoal output` to change it",
            pointer="name",
        )
    return state


def check_count(values: Any, pointer: str) -> None:
    """Raise InvalidRequest unless one call can settle that many events."""
    if not isinstance(values, (list, tuple)) or not 1 <= len(values) <= MAX_LEASES:
        raise InvalidRequest(f"{pointer} must be a list of 1 to {MAX_LEASES} items", pointer=pointer)


def check_leases(leases: Any) -> None:
    """Raise InvalidRequest unless `leases` is a permitted list of texts."""
    check_count(leases, "leases")
    check_each(leases, str, "leases")


def check_nack(action: str, delay_ms: int | None, reason: str) -> None:
    """Raise InvalidRequest unless these are valid arguments of a nack."""
    if action not in ("retry", "park", "skip"):
        raise InvalidRequest("`action` must be retry, park or skip", pointer="action")
    if delay_ms is not None:
        check_range("delay_ms", delay_ms, 0, MAX_DELAY_MS)
    if reason:
        check_text(reason, REASON_BYTES, "reason")
