"""Tracks nodes that share an identity, and members that have moved to different hardware.

Both cases suggest a cloned SD card, and need an operator. If two nodes have valid certificates for the same name, the
cluster cannot tell which is the original. If a member has moved, its original board could still start again with older
data.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from shoal.peers.hello import MOVED, Hello, PeerSeen, Refusal

DUPLICATES_MAX: Final = 8
SILENT_MS: Final = 30_000
"""How long a conflicting node (a clone, or one on new hardware) is remembered after its last contact.

Such a node reconnects every second or two while it is running.
"""


class DuplicateIdentities:
    """Tracks recent connections from nodes that claim the same identity, as happens when an SD card is cloned.

    `description` names the node with that identity in messages. A contact is forgotten once `is_copy` returns False
    for its hello, as when one of the two nodes has properly replaced the other as a member.
    """

    def __init__(
        self, description: str, now_ms: Callable[[], int], is_copy: Callable[[Hello], bool] = lambda _: True
    ) -> None:
        self._is_copy = is_copy
        self._description = description
        self._now_ms = now_ms
        self._contacts: dict[bytes, tuple[str, int, Hello]] = {}
        """Maps the random id of each duplicate's process to (its address, the time of its last hello, that hello)."""

    def receive(self, seen: PeerSeen) -> None:
        """Record that another node with the same identity has connected."""
        run = seen.hello.process.run
        # The best address to show is the one that this node has dialled (`reached`). Without that, keep the address
        # from an earlier contact, or take the first that the peer announces, or else the connection's remote address.
        announced = self._contacts.get(run, (next(iter(seen.hello.addresses), seen.address), 0))[0]
        if run in self._contacts or len(self._contacts) < DUPLICATES_MAX:
            self._contacts[run] = (seen.reached or announced, self._now_ms(), seen.hello)

    def addresses(self) -> list[str]:
        """Forget the duplicates that are silent or are no longer copies, and return the addresses of the others."""
        oldest_ms = self._now_ms() - SILENT_MS
        self._contacts = {
            run: each
            for run, each in self._contacts.items()
            if each[1] >= oldest_ms and self._is_copy(each[2])
        }
        return sorted({address for address, *_ in self._contacts.values()})

    def conflict(self) -> str:
        """Return a message for the operator about the nodes that duplicate this identity, or "" if there are none."""
        addresses = self.addresses()
        if not addresses:
            return ""
        return (
            f"another node, at {', '.join(addresses)}, has the same identity as {self._description}. "
            "One SD card is a copy of the other, and only one may be in a cluster. To rename the copy, stop "
            "it, and run `shoal ca rename NEW_NAME --to TLS_DIR --data-dir DATA_DIR` on its card"
        )


class HardwareChanges:
    """Tracks the members that have moved to different hardware and wait for an operator to accept the move."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._waiting: dict[str, tuple[PeerSeen, str, int]] = {}
        """Maps each member's node id to (its last handshake, the message for the operator, the handshake's time)."""

    def refuse(self, seen: PeerSeen, before: Sequence[str]) -> Refusal:
        """Record that a member awaits approval of its new hardware, and return the refusal to send to it.

        `before` lists the member's previous addresses.
        """
        node_id = seen.hello.node_id
        new_address = next(iter(seen.hello.addresses), seen.address)
        text = hardware_change_message(node_id, new_address, before)
        self._waiting[node_id] = (seen, text, self._now_ms())
        return Refusal(MOVED, text)

    def discard(self, node_id: str) -> None:
        """Stop tracking a member that no longer awaits approval of its new hardware."""
        self._waiting.pop(node_id, None)

    def find(self, node_id: str) -> PeerSeen | None:
        """Return the latest handshake of a member that awaits approval of its new hardware, or else None."""
        waiting = self._recent().get(node_id)
        return None if waiting is None else waiting[0]

    def conflict(self) -> str:
        """Return a message for the operator about the first member whose new hardware awaits approval, or ""."""
        return next((text for _, text, _ in self._recent().values()), "")

    def _recent(self) -> dict[str, tuple[PeerSeen, str, int]]:
        oldest_ms = self._now_ms() - SILENT_MS
        self._waiting = {node_id: each for node_id, each in self._waiting.items() if each[2] >= oldest_ms}
        return self._waiting


def hardware_change_message(node_id: str, now: str, before: Sequence[str]) -> str:
    """Tell the operator that a member has changed hardware. `now` and `before` are its new and old addresses."""
    was = f", and was at {before[0]}" if before and before[0] != now else ""
    return (
        f"{node_id} runs on other hardware than before: it is at {now}{was}. Until you accept that, it neither votes "
        f"nor acknowledges events. If its old board will never run again with this data, run "
        f"`shoal cluster accept {node_id}`"
    )
