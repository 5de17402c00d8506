"""The responses about the time of the nodes and its corrections, which a node sends and the commands decode."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from shoal.model.time.shared_time import TimeSource

_DateTime = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]


class TimeOnBoard(msgspec.Struct, frozen=True):
    """A node's current time and its source. If the node does not respond, all fields but `id` are null.

    `ahead_ms` is how far the node is ahead of the responding node. `source` is one of:

    - `ntp`: the node's clock is synchronised.
    - `held`: the clock was synchronised earlier.
    - `peer`: the time came from the node named in `known_by`.
    - `told`: a person set the time.
    - `rtc`: the time came from a hardware clock.
    - `unknown`.
    """

    id: str
    time: _DateTime | None = None
    source: TimeSource | None = None
    known_by: str | None = None
    ahead_ms: int | None = None


class EventsAhead(msgspec.Struct, frozen=True):
    """A store's events whose timestamps are in the future, because they were stored while a clock was wrong.

    These events range from `from_position` to `to_position`. `until` is the time of the last one.
    """

    store: str
    from_position: int
    to_position: int
    until: _DateTime


class ClusterTime(msgspec.Struct, frozen=True):
    """The current time on the responding node, and on each node of the cluster.

    `apart_ms` is the largest difference between the times of any two nodes. `events_ahead` describes events that are
    dated in the future. It is empty if the token is limited to some streams.
    """

    node_id: str
    time: _DateTime
    source: TimeSource
    apart_ms: int
    boards: list[TimeOnBoard]
    events_ahead: list[EventsAhead]


class ShownCorrection(msgspec.Struct, frozen=True):
    """A correction of event times."""

    id: str
    from_position: int
    to_position: int
    shift_us: int


class CorrectionList(msgspec.Struct, frozen=True):
    """The corrections of a store. Where several overlap, their shifts are added."""

    corrections: list[ShownCorrection]
