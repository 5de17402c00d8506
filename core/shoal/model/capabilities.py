"""The headers by which a node states what it supports, and others that clients and nodes share."""

from __future__ import annotations

from typing import Final, Literal, get_args

Capability = Literal[
    "alarm-filters",
    "archives",
    "calendar-series",
    "causation",
    "connectors",
    "exact-aggregates",
    "full-queries",
    "kept-snapshots",
    "problem-alarms",
    "roll-ups",
    "selector-changes",
    "series-offset",
    "skip-known",
    "stream-waits",
    "time-mean",
    "unchanged-alarms",
]
"""Never rename or remove one: clients would conclude that the node lacks it."""

SUPPORTS: Final = "Shoal-Supports"
SUPPORTED: Final = ", ".join(get_args(Capability))
"""The value of the header `SUPPORTS` in this release."""

PULL_ID: Final = "Shoal-Pull-Id"
"""The header by which a node recognises a repeated pull."""

RECEIVED: Final = "Shoal-Received"
"""The header with the last lease that a consumer has received, which shows that no response to it was lost."""

DEFAULTS: Final = "Shoal-Defaults"
"""The header by which shoal's client asks for today's defaults of a subscription. The client of 0.10 lacks it."""

ACTIVE_CONSUMER: Final = "Shoal-Active-Consumer"
"""The header with the consumer that the caller has last seen active."""

AS_OF: Final = "Shoal-As-Of"
CREATED: Final = "Shoal-Created"
"""These headers make late copies of a subscription's PUT and DELETE harmless."""

KEPT_SNAPSHOTS: Final = "Shoal-Kept-Snapshots"
"""The header with the versions of the snapshots that a delete has kept, because they cover removed events."""

REPLICATING: Final = "Shoal-Replicating"
"""The header by which `/livez` says that writes wait for a slow link between members, so a copy would not help."""

CHECK_HASHES: Final = "Shoal-Check-Hashes"
"""The header by which a read asks that its events be checked against their hashes."""
