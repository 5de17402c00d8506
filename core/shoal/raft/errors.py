"""Raft's errors: fatal protocol violations, and refusals of a caller's request."""

from __future__ import annotations


class ProtocolViolation(AssertionError):
    """A state that Raft rules out, caused by a bug or a modified log. The node must stop."""


class NotLeader(Exception):
    """Only the leader can perform this operation, so nothing was done. `leader` is its id, or None if unknown."""

    def __init__(self, leader: str | None, reason: str) -> None:
        super().__init__(reason)
        self.leader = leader


class ChangeRefused(Exception):
    """The configuration change is invalid or not possible at present. The message says why."""
