"""Raft's errors: fatal protocol violations, and refusals of a caller's request."""

from __future__ import annotations


class ProtocolViolation(AssertionError):
    """A state that Raft rules out, caused by a bug or a modified log. The node must stop."""


class Forked(Exception):
    """The leader lacks an entry that is committed here, so disks have lost it. Its message was not carried out."""


class NotLeader(Exception):
    """The operation was refused because only the leader can perform it. `leader` is the leader's id, if known."""

    def __init__(self, leader: str | None, reason: str) -> None:
        super().__init__(reason)
        self.leader = leader


class ChangeRefused(Exception):
    """The configuration change is invalid or not possible at present. The message says why."""
