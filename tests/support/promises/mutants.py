"""Deliberate faults in delivery and removal. The quick searches must find each of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final
from unittest import mock

from msgspec.structs import replace

from shoal.model.delivery import sent_order
from shoal.model.delivery.item import Item
from shoal.model.delivery.lease_tokens import Lease
from shoal.model.delivery.lease_validation import LeaseChecks
from shoal.model.delivery.transitions import Transitions
from shoal.model.delivery.turns import Turns
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads import retention_holds, snapshot_holds
from shoal.store.reads.retention_holds import Backlog, backlogs
from shoal.store.streams import scavenging
from shoal.store.streams.streams import LocalStreams
from shoal.store.subscriptions.dead_letters import DeadLetters
from shoal.store.subscriptions.parked import ParkedTable
from shoal.store.subscriptions.progress import Progress
from shoal.store.subscriptions.waits import Waits
from tests.support.promises.search import QUICK, search

_has_replays = Waits._has_replays
_fail = Transitions.fail
_begin_wait = Transitions._begin_wait
_is_valid = LeaseChecks._is_valid
_cutoff_us = retention_holds._cutoff_us
_delete_within = LocalStreams.delete_within
_rows_of = Progress._rows_of


def _keep_streams_clear(self: ParkedTable, _streams: Iterable[str]) -> None:
    self._is_empty = False


async def _ignore_replays(self: Waits, *arguments: Any) -> bool:
    await _has_replays(self, *arguments)
    return False


def _fail_alone(self: Transitions, *arguments: Any) -> None:
    with mock.patch.object(Transitions, "_release_later_events"):
        _fail(self, *arguments)


def _accept_former_leases(self: LeaseChecks, lease: Lease, item: Item) -> bool:
    return _is_valid(self, lease, item) or (lease.generation == self._generation and lease.term < self._term)


def _take_back_in_silence(self: Transitions, item: Item) -> None:
    with mock.patch.object(Item, "given_back"):
        _begin_wait(self, item)


def _holds_only(applies: Callable[[Backlog], bool]) -> Callable[..., Awaitable[list[Backlog]]]:
    async def fewer(*arguments: Any) -> list[Backlog]:
        return [*filter(applies, await backlogs(*arguments))]

    return fewer


def _limit_of_30_days(context: StoreContext, state: SubscriptionState) -> int | None:
    options = replace(state.options, retention_hold_max_ms=30 * 86_400_000)
    return _cutoff_us(context, replace(state, options=options))


async def _delete_at_once(self: LocalStreams, *arguments: Any, **named: Any) -> None:
    await _delete_within(self, *arguments, **named | {"force": True})


async def _find_nothing(*_arguments: Any) -> list[int]:
    return []


def _count_no_replays(self: Progress, *arguments: Any) -> tuple[Any, ...]:
    rows, firsts = _rows_of(self, *arguments)
    return rows._replace(replays=0), firsts


MUTANTS: Final = {
    "a stream stays marked as clear of parked events": (ParkedTable, "forget", _keep_streams_clear),
    "a wait ignores replays": (Waits, "_has_replays", _ignore_replays),
    "a nack leaves the stream's later events leased": (Transitions, "fail", _fail_alone),
    "a former leader's lease outlasts a redelivery": (LeaseChecks, "_is_valid", _accept_former_leases),
    "a removed event is given back without a record": (Transitions, "_begin_wait", _take_back_in_silence),
    "a parked event is not held": (scavenging, "backlogs", _holds_only(lambda each: not each.is_parked)),
    "a projection holds nothing": (
        scavenging,
        "backlogs",
        _holds_only(lambda each: not each.state.is_projection),
    ),
    "a hold ends after 30 days": (retention_holds, "_cutoff_us", _limit_of_30_days),
    "only the latest snapshot of all holds events": (snapshot_holds, "class_of", lambda _: "any"),
    "a delete does not wait": (LocalStreams, "delete_within", _delete_at_once),
    "retries always go first": (Turns, "retries_go_first", True),
    "retries always go last": (Turns, "retries_go_first", False),
    "a position covers what was sent later": (sent_order, "order_of_delivery", lambda _: (0, 0)),
    "a head releases nothing": (DeadLetters, "_behind", _find_nothing),
    "the lag leaves out replays": (Progress, "_rows_of", _count_no_replays),
}


def broken_by(mutant: str) -> set[str]:
    """Return the promises that the first quick search to notice this fault finds broken."""
    with mock.patch.object(*MUTANTS[mutant]):
        reports = (search(setting, 1, kinds, start=start) for setting, kinds, start in QUICK.values())
        return next(({*report.broken} for report in reports if report.broken), set())
