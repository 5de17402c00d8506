"""Runs the alarms of all stores while this node is the leader, and reports the failures of the node itself."""

# An alarm with the condition `problem` tells the owner of trouble with the node. Two kinds of trouble need help from
# this module, because no alarm runs while they last:
# - An *outage* is a period in which no leader worked, such as a power cut. It is reported afterwards, and is *untold*
#   until then. The report may wait for the clock to be set, so that it can say how long the outage was.
# - A *failure* stops the node. Nothing can be stored then, so the report is sent directly, before the process exits.
#
# The base class keeps the loaded alarms of each store in `_stores`, and its method `of` loads them if necessary.

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from shoal.base.backoff import backoff
from shoal.errors import NotFound, Unavailable
from shoal.features.alarms.rules import ProblemCondition
from shoal.features.alarms.store_alarms import StoreAlarms, stored_states
from shoal.features.alarms.views import Notification, notice_of, notification_of
from shoal.store.leader_work import LeaderNode, LeaderRunner, Outages

if TYPE_CHECKING:
    from shoal.features.alarms.probes import Members

OUTAGE_POLL_S: Final = 2.0
LONGEST_POLL_S: Final = 60.0
READ_RULES_S: Final = 1.0

_log = logging.getLogger("shoal.alarms")


class AlarmRunner(LeaderRunner[StoreAlarms]):
    """Runs the alarms of all stores on the leader."""

    def __init__(self, node: LeaderNode, members: Members, outages: Outages) -> None:
        super().__init__(node, lambda store, failed: StoreAlarms(store, members, node.clock, failed, outages))
        self._outages = outages
        # This is set whenever the leader may have changed, and ends the pause of `report_outages`.
        self._changed = asyncio.Event()

    def wake(self) -> None:
        super().wake()
        self._changed.set()

    async def report_outages(self) -> None:
        """Tell the targets of the `problem` alarms of each outage, until cancelled."""
        polls = 0
        while True:
            self._changed.clear()
            pause_s = None
            if self._node.leads and self._outages.may_be_untold():
                try:
                    await self._report_untold()
                except (Unavailable, NotFound) as error:
                    _log.warning("an outage cannot be reported yet: %s", error)
                # The pauses grow, because an outage may wait for a time server that never comes back.
                polls += 1
                pause_s = backoff(polls, OUTAGE_POLL_S, LONGEST_POLL_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._changed.wait()
                polls = 0

    async def _report_untold(self) -> None:
        for outage, report in self._outages.untold():
            loaded = [await self.of(name) for name in sorted(self._node.stores)]
            # `report` adds the URLs that it notifies, and skips an alarm whose targets are all in this set already.
            told: set[str] = set()
            for alarms in loaded:
                alarms.report("outage", report, told)
            try:
                for alarms in loaded:
                    await alarms.save()
            finally:
                # The outage counts as told even if a save fails. The alarms have the report in memory and retry the
                # save themselves, so reporting it again would notify twice.
                self._outages.mark_told(outage)
            _log.info("%s", report)

    async def begin_failure_report(self, message: str, incarnation: str) -> asyncio.Task[None]:
        """Find the targets of the `problem` alarms, and return the task that tells them. It needs no open node."""
        from shoal.features.alarms.notify.failure import marker_of, report_failure

        states = {name: alarms.states() for name, alarms in self._stores.items()}
        try:
            async with asyncio.timeout(READ_RULES_S):
                for name in self._node.stores.keys() - states.keys():  # only the leader has them in memory
                    states[name] = await stored_states(self._node.store(name))
        except Exception as error:  # noqa: BLE001 - the storage has failed, in any way
            _log.warning("not all alarms can be read, so their targets are not told: %r", error)
        now_us = self._node.clock.wall().epoch_us
        notifications: dict[str, Notification] = {}
        for store in self._node.stores.values():
            for name, state in states.get(store.name, {}).items():
                if isinstance(state.rule.condition, ProblemCondition):
                    notice = notice_of(store.name, store.history, now_us, "firing", "stopped", message)
                    notifications |= dict.fromkeys(
                        state.targets, notification_of(notice, store.name, name, state.rule)
                    )
        # The *marker* is a file whose date says when this node last reported a failure. It limits a node that fails at
        # every restart to one report an hour.
        return asyncio.create_task(
            report_failure(notifications, marker_of(incarnation, os.environ), now_us / 1e6)
        )
