"""The alarms of a remote store.

A node of an earlier release refuses a newer option without saying that it needs an update. The `except` blocks
recognise such a refusal, and repeat the check for that option with a feature level that is too low.
If the request uses the option, that check raises the error that tells the user to update.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from shoal.client.calls import Request
from shoal.client.retry import Effect
from shoal.client.selections import path_segment
from shoal.client.support import lacks, lacks_field, lacks_route
from shoal.client.transport import HttpTransport
from shoal.errors import InvalidRequest, NotFound
from shoal.features.alarms.rules import (
    AlarmRule,
    MuteRule,
    ProblemCondition,
    UnchangedCondition,
    check_defaults_level,
    check_level_2,
    check_mute_level,
    check_nobody,
    check_reminder,
    without_nulls,
)
from shoal.features.alarms.views import Alarm, AlarmList, AlarmTest, DefaultTargets
from shoal.model.capabilities import Capability
from shoal.model.machine.feature_levels import DEFAULT_TARGETS, HEARTBEATS, REMINDERS_AND_MUTES, require_level
from shoal.outbound.attempt import TIMEOUT_S

_NEEDS: Final[Mapping[type, Capability]] = {
    ProblemCondition: "problem-alarms",
    UnchangedCondition: "unchanged-alarms",
}


class RemoteAlarms:
    """A client for the `/alarms` routes. Every method may raise ShoalError."""

    def __init__(self, transport: HttpTransport) -> None:
        self._transport = transport

    async def set(self, name: str, rule: AlarmRule) -> Alarm:
        """Create or replace an alarm."""
        request = Request(
            "PUT", _path(name), Effect.IDEMPOTENT, body=msgspec.json.encode(without_nulls(rule))
        )
        try:
            return await self._transport.fetch(request, Alarm)
        except InvalidRequest as error:
            if lacks_field(error, "heartbeat"):
                require_level(HEARTBEATS - 1, HEARTBEATS, "a heartbeat", pointer="/heartbeat")
            if lacks_field(error, "remind_ms"):
                check_reminder(rule, REMINDERS_AND_MUTES - 1)
            if lacks(error, _NEEDS.get(type(rule.condition), "alarm-filters")):
                check_level_2(rule.condition)
            if error.facts.get("pointer") == "/notify/0":  # earlier releases take `none` for a URL
                check_nobody(rule, DEFAULT_TARGETS - 1)
            raise

    async def list(self) -> AlarmList:
        """Return all alarms, each with the streams, nodes or subscriptions for which it is firing."""
        found = await self._transport.fetch(Request("GET", "/alarms", of_leader=True), AlarmList)
        return AlarmList([each.complete() for each in found.alarms])

    async def test(self, name: str) -> AlarmTest:
        """Send a test notification to each of the alarm's target URLs."""
        request = Request("POST", f"{_path(name)}/test", Effect.ONCE, wait_ms=round(2 * TIMEOUT_S * 1_000))
        return await self._transport.fetch(request, AlarmTest)

    async def mute(self, name: str, for_ms: int, *, subject: str | None = None) -> Alarm:
        """Hold back the alarm's `firing` notifications for up to 30 days, or only those of one stream or node."""
        body = msgspec.json.encode(MuteRule(for_ms, subject))
        return await self._change_mutes(Request("PUT", f"{_path(name)}/mute", Effect.IDEMPOTENT, body=body))

    async def unmute(self, name: str, *, subject: str | None = None) -> Alarm:
        """End all mutes of the alarm, or that of one subject. What is still firing is notified again."""
        params = {} if subject is None else {"subject": subject}
        return await self._change_mutes(Request("DELETE", f"{_path(name)}/mute", Effect.IDEMPOTENT, params))

    async def _change_mutes(self, request: Request) -> Alarm:
        try:
            return await self._transport.fetch(request, Alarm)
        except NotFound as error:
            if lacks_route(error):
                check_mute_level(REMINDERS_AND_MUTES - 1)
            raise

    async def remove(self, name: str) -> None:
        """Remove an alarm."""
        await self._transport.call(Request("DELETE", _path(name), Effect.ONCE))

    async def default_targets(self) -> DefaultTargets:
        """Return the targets of the alarms that have none of their own."""
        return await self._defaults(Request("GET", "/alarm-targets", of_leader=True))

    async def set_default_targets(self, urls: Sequence[str]) -> DefaultTargets:
        """Replace the default targets. A store without a `problem` alarm also gets the alarm `trouble`."""
        body = msgspec.json.encode({"notify": urls})
        return await self._defaults(Request("PUT", "/alarm-targets", Effect.ONCE, body=body))

    async def _defaults(self, request: Request) -> DefaultTargets:
        try:
            return await self._transport.fetch(request, DefaultTargets)
        except NotFound as error:
            if lacks_route(error):
                check_defaults_level()
            raise


def _path(name: str) -> str:
    return f"/alarms/{path_segment(name)}"
