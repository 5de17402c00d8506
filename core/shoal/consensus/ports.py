"""The interfaces that the driver needs: the journal, its thread, and the connections to other members."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from shoal.raft.log import Configuration, HardState, Kind

Records = Sequence[tuple[Kind, int, int, bytes]]


class LoggedEntry(Protocol):
    """An entry as read from the journal."""

    @property
    def kind(self) -> Kind: ...
    @property
    def index(self) -> int: ...
    @property
    def term(self) -> int: ...
    @property
    def payload(self) -> bytes: ...


class Log(Protocol):
    """The journal. Its I/O methods run on the journal's thread, and update its attributes."""

    first_index: int
    previous_term: int
    last_index: int
    last_term: int
    hard_state: HardState
    terms: list[tuple[int, int]]
    configurations: list[tuple[int, Configuration]]

    def append_records(self, records: Records, *, use_reserve: bool = False) -> int:
        """Append (kind, index, term, payload) records durably in one batch. Returns the sync's duration in ns."""

    def fits(self, payload_bytes: int, records: int = 1) -> bool:
        """Return whether the current segment has space for `records` records with `payload_bytes` of payload."""

    def reserve_space(self, payload_bytes: int, *, use_reserve: bool = False) -> None:
        """Begin the next segment if the current one has no space for the payload. Raises DiskFull."""

    def read(self, after: int) -> Iterable[LoggedEntry]:
        """Return the entries whose index is greater than `after`."""


class LogWorker(Protocol):
    """The journal's thread."""

    def submit(self, job: Callable[[], object], done: Callable[[Any], None] | None = None) -> None:
        """Run `job` on the journal's thread, then call `done` on the event loop with the job's result or exception."""


class Peers(Protocol):
    """The connections to the other members."""

    def send(self, node_id: str, value: Any, *, bulk: bool = False) -> bool:
        """Send without waiting. Returns False if the value was dropped."""


class NoPeers:
    """The peer transport of a standalone node. It has no peers, so it drops every message."""

    def send(self, node_id: str, value: Any, *, bulk: bool = False) -> bool:  # noqa: ARG002 - required by the interface
        """Drop the value."""
        return False
