"""The types of HTTP response bodies that the server and the client share.

Bodies that contain events are not shared, because the client decodes event payloads lazily.
"""

from __future__ import annotations

import msgspec

from shoal.base.findings import Finding
from shoal.types import FailingEvent, SubscriptionStats


class AllStats(msgspec.Struct, frozen=True):
    """The progress of each subscription of a store, sorted by name.

    `findings` has their problems, as the leader's health reports them. Each `subject` is `STORE/NAME`.
    """

    subscriptions: list[SubscriptionStats]
    findings: list[Finding] = []


class Attended(msgspec.Struct, frozen=True):
    """The consumer that currently receives all of a subscription's events.

    `active` is null if the subscription's strategy is not `single`.
    """

    active: str | None


class Checkpoint(msgspec.Struct, frozen=True):
    """A subscription's checkpoint: every event up to this position is acknowledged, skipped or parked."""

    checkpoint: int


class Processed(msgspec.Struct, frozen=True, omit_defaults=True):
    """Whether the subscription has processed its events up to the position. If not, the wait has ended first.

    `failure` says why one of the events awaits a retry. `unknown_stream` says that `stream_id` has never existed.
    """

    processed: bool
    failure: str | None = None
    unknown_stream: bool = False


class FailingEvents(msgspec.Struct, frozen=True):
    """Events that keep failing. To get further ones, pass the last one's position as `after`."""

    events: list[FailingEvent]


class Replayed(msgspec.Struct, frozen=True):
    """How many parked events will be delivered again."""

    replayed: int


class Skipped(msgspec.Struct, frozen=True):
    """How many parked events were skipped."""

    skipped: int
