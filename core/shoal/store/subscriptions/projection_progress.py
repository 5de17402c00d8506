"""Keeps the position that a projection's followers report in a subscription, and finds the projections that stall."""

# The subscription is replicated, so a projection whose follower is dead is still known after a restart. The times of
# progress are only in the leader's memory. A new leader starts them again, because followers could not report to it.

from __future__ import annotations

from collections.abc import Callable
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from shoal.base.findings import Finding, command, label
from shoal.errors import InvalidRequest
from shoal.model.machine.commands import ReportProjection
from shoal.model.machine.feature_levels import PROJECTIONS_REPORT, require_level
from shoal.model.machine.subscriptions import (
    PROJECTION_PREFIX,
    SubscriptionChange,
    SubscriptionDeleted,
    SubscriptionState,
    is_news,
)
from shoal.model.reads.query import check_filter
from shoal.model.reads.selection import canonical, filter_of
from shoal.store.common.projection_reports import NAME_RULE, PROJECTION_NAME, ProjectionReport
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.activity import STALLED_MS
from shoal.store.subscriptions.findings import next_event_is_overdue
from shoal.store.subscriptions.lag import Lag
from shoal.store.subscriptions.requests import COMMAND_BYTES, require_room

_HASH_DIGITS: Final = 8


class _Progress(NamedTuple):
    """When a projection last advanced. `checked` is the furthest that any check has come at this checkpoint."""

    at_ms: int
    checkpoint: int
    checked: int = 0


class ProjectionProgress:
    """The followed projections of one store."""

    def __init__(self, context: StoreContext, lag_of: Callable[[SubscriptionState], Lag]) -> None:
        self._context = context
        self._lag_of = lag_of
        self._latest: dict[str, _Progress] = {}
        self.restart()

    def restart(self) -> None:
        """Give every projection `STALLED_MS` from now on."""
        now_ms = self._context.now_ms()
        known = self._context.memory.subscriptions.values() if self._context.is_open else ()
        self._latest = {each.name: _Progress(now_ms, each.checkpoint) for each in known if each.is_projection}

    def changed(self, change: SubscriptionChange) -> None:
        """Follow a decided change of a subscription."""
        if isinstance(change, SubscriptionDeleted):
            self._latest.pop(change.name, None)
        elif (state := change.state).is_projection:
            latest = self._latest.get(state.name)
            if latest is None or latest.checkpoint != state.checkpoint:
                self._latest[state.name] = _Progress(self._context.now_ms(), state.checkpoint)

    async def report(self, projection: str, report: ProjectionReport) -> None:
        """Store a report, unless it has no news. Raises InvalidRequest and AlreadyExists."""
        context = self._context
        require_level(context.leadership.feature_level, PROJECTIONS_REPORT, "a report of a projection")
        name = self._subscription_of(projection)
        selection = canonical(check_filter(filter_of(report.selection), context.limits, "/selection"))
        selector = msgspec.json.encode(selection)
        if len(selector) > context.limits.selector_bytes:
            raise InvalidRequest(
                f"the selection has more than {context.limits.selector_bytes} bytes", pointer="/selection"
            )
        reporting = ReportProjection(context.name, name, selector, report.position, report.moved)
        if (known := context.memory.subscriptions.get(name)) is None:
            require_room(context)
        if known is None or not known.is_projection or is_news(known, reporting):
            await context.submit(reporting, name, COMMAND_BYTES + len(selector))
        # A follower that is restarted after each refusal repeats its check, which must not hide the stall.
        if (latest := self._latest.get(name)) is not None and report.checked > latest.checked:
            self._latest[name] = _Progress(context.now_ms(), latest.checkpoint, report.checked)

    def _subscription_of(self, projection: str) -> str:
        if not PROJECTION_NAME.fullmatch(projection):
            raise InvalidRequest(f"{NAME_RULE}, not {projection!r:.80}", pointer="name")
        name = PROJECTION_PREFIX + projection
        longest = self._context.limits.subscription_name_bytes
        if len(name) <= longest:
            return name
        return f"{name[: longest - _HASH_DIGITS - 1]}~{sha256(name.encode()).hexdigest()[:_HASH_DIGITS]}"

    async def find_stall(self, state: SubscriptionState) -> list[Finding]:
        """Report a projection that has not advanced for `STALLED_MS`, although an event has waited for that long."""
        context = self._context
        name = state.name

        def stands_still() -> bool:
            return name in self._latest and context.now_ms() - self._latest[name].at_ms >= STALLED_MS

        # A report may arrive while the event is read.
        if not (
            stands_still() and await next_event_is_overdue(context, self._lag_of(state)) and stands_still()
        ):
            return []
        what = (
            f"{label(context.name, 'projection', name.removeprefix(PROJECTION_PREFIX))} has made no progress for more "
            "than five minutes, although events are waiting"
        )
        remedy = (
            "see why in the log of the program that calls `follow`, or start that program. If nothing follows this "
            f"projection any more, run {command(context.name, 'subscription', 'delete', name)}"
        )
        return [Finding("subscription-stalled", "warning", what, remedy, name).in_store(context.name)]
