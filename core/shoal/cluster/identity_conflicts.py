"""Tracks nodes that share an identity, and members that run on other hardware than before.

Two nodes share an identity if a card was copied, or if two certificates have the same name. Both have a valid
certificate, so neither can be preferred. The operator is shown the command that gives a copy its own identity.

A member on other hardware waits until an operator accepts it. Its card may be a copy, in which case the former board
could start again with older data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from shoal.peers.hello import MOVED, PeerSeen, Refusal

DUPLICATES_MAX: Final = 8
SILENT_MS: Final = 30_000
"""A disconnected node contacts the others every second or two. After this much silence it is considered gone."""


class DuplicateIdentities:
    """The recently connected duplicates of a node. `description` is the description of that node for messages."""

    def __init__(self, description: str, now_ms: Callable[[], int]) -> None:
        self._description = description
        self._now_ms = now_ms
        self._contacts: dict[bytes, tuple[str, int]] = {}

    def receive(self, seen: PeerSeen) -> None:
        """Another node with the same identity has connected."""
        run = seen.hello.life.run
        announced = self._contacts.get(run, (next(iter(seen.hello.addresses), seen.address), 0))[0]
        if run in self._contacts or len(self._contacts) < DUPLICATES_MAX:
            self._contacts[run] = (seen.reached or announced, self._now_ms())

    def addresses(self) -> list[str]:
        """The addresses of the duplicates."""
        oldest_ms = self._now_ms() - SILENT_MS
        self._contacts = {run: contact for run, contact in self._contacts.items() if contact[1] >= oldest_ms}
        return sorted({address for address, _ in self._contacts.values()})

    def conflict(self) -> str:
        """A message for the operator; empty if there are no duplicates."""
        addresses = self.addresses()
        if not addresses:
            return ""
        return (
            f"another node, at {', '.join(addresses)}, has the same identity as {self._description}. "
            "Its card is a copy, and only one of them may be in a cluster. Give each copy its own identity: stop "
            "it, and run `shoal ca rename NEW_NAME --to TLS_DIR --data-dir DATA_DIR` on its card"
        )


class HardwareChanges:
    """The members on other hardware that wait to be accepted."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._waiting: dict[str, tuple[PeerSeen, str, int]] = {}

    def refuse(self, seen: PeerSeen, before: Sequence[str]) -> Refusal:
        """Refuse a member that has to wait; `before` are its former addresses."""
        node_id, now = seen.hello.node_id, next(iter(seen.hello.addresses), seen.address)
        text = hardware_change_message(node_id, now, before)
        self._waiting[node_id] = (seen, text, self._now_ms())
        return Refusal(MOVED, text)

    def discard(self, node_id: str) -> None:
        """Stop tracking a member, because it no longer waits."""
        self._waiting.pop(node_id, None)

    def find(self, node_id: str) -> PeerSeen | None:
        """The last hello of a waiting member; None if it does not wait."""
        found = self._recent().get(node_id)
        return None if found is None else found[0]

    def conflict(self) -> str:
        """A message for the operator about the first waiting member; empty if there is none."""
        return next((text for _, text, _ in self._recent().values()), "")

    def _recent(self) -> dict[str, tuple[PeerSeen, str, int]]:
        oldest_ms = self._now_ms() - SILENT_MS
        self._waiting = {node_id: each for node_id, each in self._waiting.items() if each[2] >= oldest_ms}
        return self._waiting


def hardware_change_message(node_id: str, now: str, before: Sequence[str]) -> str:
    """A message for the operator about a member that is at address `now` and was at `before`."""
    was = f", and was at {before[0]}" if before and before[0] != now else ""
    return (
        f"{node_id} runs on other hardware than before: it is at {now}{was}. Until you accept that, it neither votes "
        f"nor acknowledges events. If its former board will never run again with this data, run "
        f"`shoal cluster accept {node_id}`"
    )
