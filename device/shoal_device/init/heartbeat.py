"""Follows the store's heartbeat, which `shoald` sends while its event loop and the card respond (sd_notify)."""

from __future__ import annotations

from typing import Final

START_S: Final = 180.0
"""Additional time until the store is ready: a slow board needs some of it just to load Python."""


class Heartbeat:
    """What the store has reported. Times are seconds of a monotonic clock."""

    def __init__(self, timeout_s: float, now_s: float) -> None:
        self._timeout_s = timeout_s
        self.ready_since_s: float | None = None
        self.status = ""
        self.expect_start(now_s)

    def expect_start(self, now_s: float) -> None:
        """Give a store that is about to start time for that."""
        self._due_s = now_s + self._timeout_s + START_S

    def receive(self, message: bytes, now_s: float) -> None:
        """Take note of a message from the store."""
        for line in message.decode(errors="replace").splitlines():
            if line == "READY=1" and self.ready_since_s is None:
                self.ready_since_s, self._due_s = now_s, now_s + self._timeout_s
            elif line == "WATCHDOG=1":
                self._due_s = max(self._due_s, now_s + self._timeout_s)
            elif line.startswith("STATUS="):
                self.status = line.removeprefix("STATUS=")

    def ended(self, now_s: float) -> None:
        """The store's process is gone. Only one that had become ready gets new time, so a crash loop is noticed."""
        if self.ready_since_s is not None:
            self.expect_start(now_s)
        self.ready_since_s, self.status = None, ""

    def is_overdue(self, now_s: float) -> bool:
        """Whether the store hangs, or keeps failing to start."""
        return now_s > self._due_s
