"""The query parameters of the routes of subscriptions."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from shoal.http.protocol.params import WITHOUT_DEFAULT, History, PageLimit, Position, ReadQuery, Text
from shoal.http.routes.store.subscription_bodies import DEFAULT_CONSUMER
from shoal.types import MAX_VERSION

_ParkedPosition = Annotated[
    int,
    Meta(
        ge=1,
        le=MAX_VERSION,
        description="The position of one parked event; without it, all.",
        extra_json_schema={WITHOUT_DEFAULT: True},
    ),
]


class Push(msgspec.Struct, frozen=True, kw_only=True):
    """Pushes events to `consumer` as they are stored, with at most `prefetch` of them not yet acknowledged."""

    consumer: Text = DEFAULT_CONSUMER
    prefetch: PageLimit | None = None
    history: History | None = None


class ParkedRead(ReadQuery, frozen=True, kw_only=True):
    """Returns parked events in the order of their positions, beginning after the position `after`."""

    after: Position = 0
    limit: PageLimit | None = None


class Replay(msgspec.Struct, frozen=True, kw_only=True):
    """Delivers all parked events again, only the first `limit`, or only the one at `position`."""

    limit: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=MAX_VERSION,
                description="How many events to deliver again, at most; without it, all.",
                extra_json_schema={WITHOUT_DEFAULT: True},
            ),
        ]
        | None
    ) = None
    position: _ParkedPosition | None = None


class Skip(msgspec.Struct, frozen=True, kw_only=True):
    """Skips all parked events, or only the one at `position`."""

    position: _ParkedPosition | None = None
