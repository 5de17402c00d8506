"""How long the client, the commands and the board's agent wait for each other and for a node.

A short limit only decides when to turn to another address. Only a long limit decides that nobody responds.
The limits of requests measure silence (see `silence`), so they hold for bodies of any size.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Limits(NamedTuple):
    """The time for a connection with its TLS handshake, and for a whole request that costs the node no work."""

    connect_ms: int
    probe_ms: int


SHORT: Final = Limits(1_000, 3_000)
"""For an address that has an alternative. This is ample in a local network."""
LONG: Final = Limits(10_000, 15_000)
"""For the only address, or after all have failed. This allows for a mobile link that loses a few packets."""

STORE_MS: Final = 5_000
"""The default of a node's own `timeout_ms`, for which a request may wait for the store."""
DELETE_WAIT_MS: Final = STORE_MS // 2
"""How long a delete waits for subscriptions and outputs, unless half of a time limit is less."""
RETRY_MS: Final = 5_000
"""For how long a call that is refused is repeated. This outlasts an election."""
RESPONSE_MS: Final = LONG.connect_ms + 20_000
"""For a request, with its connection.

A node may wait 3 s for memory, and then 5 s each for the leader, for its turn and for the disk. A membership change may
take 5 s to find the member and 10 s to commit.
"""
SERIES_MS: Final = 180_000
"""For a series. The first one takes up to ten steps of 5 s, and an increase needs the two adjacent ranges too."""
SERIES_STEP_MS: Final = 60_000
"""How long a node gives a step of a series that cannot be made smaller: a sample, one summary, or their sum."""
TRANSFER_MS: Final = 60_000
"""For one piece of an upload or a download."""
BACKUP_PAUSE_MS: Final = 300_000
"""For a pause in a backup that has begun. The node sends nothing while it reads all tables other than the events."""

LOWEST_BYTES_PER_S: Final = 1_000
"""A node does not keep memory and a connection for a body that moves more slowly."""

AGENT_READ_MS: Final = 20_000
"""How long a node waits for the board's agent on behalf of a caller. This is less than `RESPONSE_MS`."""
AGENT_WRITE_MS: Final = 300_000
"""The same for a request that writes to a slow card."""
BOARD_CHANGE_MS: Final = AGENT_WRITE_MS + RESPONSE_MS
"""How long a command waits for such a request."""
AGENT_HEALTH_MS: Final = 2_000
"""How long a health report waits for the agent, before it repeats the agent's previous problems."""


def short_limits(connected_in_ms: int) -> Limits:
    """Return the short limits for a link whose latest connection took `connected_in_ms`."""
    connect_ms = min(max(SHORT.connect_ms, 2 * connected_in_ms), LONG.connect_ms)
    return Limits(connect_ms, SHORT.probe_ms + connect_ms - SHORT.connect_ms)


def is_late(error: BaseException | None) -> bool:
    """Whether a request failed because its caller stopped waiting, so that a longer limit might help."""
    return error is not None and isinstance(error.__cause__, TimeoutError)
