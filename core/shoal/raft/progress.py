"""The leader's record of one member's replication progress and in-flight messages.

As in etcd-raft, a member is *probed* with one message at a time until the leader knows where their logs
agree. Entries are then *replicated* in a bounded pipeline. A member is *behind* if it needs entries that the
log no longer holds.
"""

from __future__ import annotations

from collections import deque
from enum import Enum

IN_FLIGHT_MESSAGES = 64
IN_FLIGHT_BYTES = 8 * 1024 * 1024


class SendMode(Enum):
    """How entries are sent to a member."""

    PROBE = "probe"
    REPLICATE = "replicate"
    BEHIND = "behind"


class Progress:
    """The leader's record of replication to one member.

    `matched` is the last entry known to be durable on that member. `next_index` is the next entry to send.
    """

    def __init__(self, next_index: int, now_ms: int) -> None:
        self.mode = SendMode.PROBE
        self.matched = 0
        self.next_index = next_index
        self.fetching = False
        """Whether entries are being read from the journal for the member. Only the end of that read clears this."""
        self.denied = False
        """Whether the member's latest response has rejected the entry `matched`."""
        self.last_seen_ms = now_ms
        self.moved_ms = now_ms
        """When `matched` last advanced, sending resumed after being idle, or the member was sent `AskArrived`."""
        self.resent_round = 0
        """The `read_round` since the last rejection. Messages of earlier rounds precede what was sent again."""
        self.preferred_timeout_ms = 0
        self.read_round = 0
        """The latest round of heartbeats for confirming reads to which the member has responded."""
        self.announced_commit = 0
        """The commit index that was last sent to the member."""
        self._in_flight: deque[tuple[int, int]] = deque()
        """The last index and the size in bytes of each unacknowledged message."""
        self._in_flight_bytes = 0

    @property
    def may_send(self) -> bool:
        """Whether entries may be sent now."""
        if self.fetching:
            return False
        if self.mode is SendMode.REPLICATE:
            return len(self._in_flight) < IN_FLIGHT_MESSAGES and self._in_flight_bytes < IN_FLIGHT_BYTES
        return self.mode is SendMode.PROBE and not self._in_flight

    @property
    def in_flight(self) -> bool:
        """Whether entries were sent that the member has not acknowledged yet."""
        return bool(self._in_flight)

    def sent(self, last_index: int, size: int, now_ms: int) -> None:
        """Record that entries up to `last_index` were sent."""
        if not self._in_flight:
            self.moved_ms = now_ms
        self._in_flight.append((last_index, size))
        self._in_flight_bytes += size
        if self.mode is SendMode.REPLICATE:
            self.next_index = last_index + 1

    def match(self, index: int, now_ms: int) -> bool:
        """Record that the member's log matches up to `index`. Returns whether `matched` advanced."""
        while self._in_flight and self._in_flight[0][0] <= index:
            self._in_flight_bytes -= self._in_flight.popleft()[1]
        moved = index > self.matched
        if moved:
            self.matched = index
            self.moved_ms = now_ms
        self.next_index = max(self.next_index, index + 1)
        if self.mode is not SendMode.REPLICATE and self.matched >= self.next_index - 1:
            self.mode = SendMode.REPLICATE
            if self._in_flight:  # a heartbeat has overtaken the probe, whose entries are still on their way
                self.next_index = self._in_flight[-1][0] + 1
        return moved

    def probe(self, next_index: int) -> None:
        """Enter probe mode, to find where the follower's log matches the leader's, from `next_index` downwards."""
        self.mode = SendMode.PROBE
        self.next_index = max(next_index, self.matched + 1)
        self._in_flight.clear()
        self._in_flight_bytes = 0

    def fall_behind(self) -> None:
        """Record that the member needs entries that the leader has already deleted from its log."""
        self.mode = SendMode.BEHIND
        self._in_flight.clear()
        self._in_flight_bytes = 0
