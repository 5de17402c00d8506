"""Finds other boards with the same identity: copies of a card, or boards with a certificate for the same name.

All of them have a valid certificate, so none can be preferred. They are reported to the operator, with the command that
gives a copy an identity of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from shoal.peers.hello import PeerSeen

TWINS_MAX: Final = 8
SILENT_MS: Final = 30_000
"""A board that misses others contacts them every second or two; after this silence it counts as gone."""


class DuplicateIdentities:
    """The duplicates of a board that have connected lately. `whom` names the board in a sentence."""

    def __init__(self, whom: str, now_ms: Callable[[], int]) -> None:
        self._whom = whom
        self._now_ms = now_ms
        self._heard: dict[bytes, tuple[str, int]] = {}

    def receive(self, seen: PeerSeen) -> None:
        """Another board with the same identity has connected."""
        run = seen.hello.life.run
        told = self._heard.get(run, (next(iter(seen.hello.addresses), seen.address), 0))[0]
        if run in self._heard or len(self._heard) < TWINS_MAX:
            self._heard[run] = (seen.reached or told, self._now_ms())

    def addresses(self) -> list[str]:
        """The addresses of the duplicates."""
        oldest_ms = self._now_ms() - SILENT_MS
        self._heard = {run: heard for run, heard in self._heard.items() if heard[1] >= oldest_ms}
        return sorted({address for address, _ in self._heard.values()})

    def conflict(self) -> str:
        """A text for the operator; empty if there are no duplicates."""
        addresses = self.addresses()
        if not addresses:
            return ""
        return (
            f"another board, at {', '.join(addresses)}, has the same identity as {self._whom}. Its card is a copy, and "
            "only one of them may be in a cluster. Make each copy a board of its own: stop it, and run `shoal ca "
            "rename NEW_NAME --to TLS_DIR --data-dir DATA_DIR` on its card"
        )
