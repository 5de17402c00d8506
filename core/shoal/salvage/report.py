"""The result of a salvage. Encoded as JSON, it is also what `shoal salvage --json` prints."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

LEAVE_OUT: Final = "to salvage without it, leave out this --backup"

Tokens = Literal["none", "kept", "dropped"]


class Versions(msgspec.Struct, frozen=True):
    """Consecutive versions of one stream, from `first` to `last` inclusive."""

    stream: str
    first: int
    last: int

    @property
    def count(self) -> int:
        """The number of versions."""
        return self.last - self.first + 1


class Positions(msgspec.Struct, frozen=True):
    """Consecutive positions of a store, from `first` to `last` inclusive."""

    first: int
    last: int

    @property
    def count(self) -> int:
        """The number of positions."""
        return self.last - self.first + 1


class StoreReport(msgspec.Struct):
    """What became of one store."""

    name: str
    events: int = 0
    """The number of readable events in the new directory, without placeholders and system streams."""
    from_backups: int = 0
    """How many of these events were taken from a backup."""
    lost: list[Versions] = []
    """The lost events whose stream is known. Each has a placeholder in its stream."""
    estimated: list[Versions] = []
    """Those of the lost events whose position is unknown. Their placeholders have the latest positions that fit."""
    lost_positions: list[Positions] = []
    """The positions that may have held an event whose stream is unknown. Their placeholders are in `$lost`."""
    unverified: list[Versions] = []
    """The events that were kept, although no hash chain could show that they are unchanged."""
    unknown: list[str] = []
    """Sentences that say what else may be lost, and why that cannot be known."""
    kept: dict[str, int] = {}
    """The numbers of snapshots, subscriptions, policies and so on that were kept, by their plural noun."""
    dropped: list[str] = []
    """Sentences that name what was lost apart from events, such as a snapshot or a subscription."""
    export: str | None = None
    """The name of the file in the new directory with the events that could not be placed. Some may be deleted ones."""
    exported: int = 0
    """The number of events in that file."""
    lost_earlier: int = 0
    """The number of placeholders from earlier salvages that no backup could replace."""
    moved: list[str] = []
    """The streams whose events may have other versions than before. They may look whole, although they are not."""
    open_ended: list[str] = []
    """The streams that may have had later versions, for which there are no placeholders."""

    @property
    def lost_events(self) -> int:
        """The number of placeholders that this salvage wrote."""
        return sum(each.count for each in self.lost) + sum(each.count for each in self.lost_positions)

    @property
    def complete(self) -> bool:
        """Whether the store is certain to have lost nothing."""
        has_placeholders = self.lost_events or self.lost_earlier
        has_doubts = self.unverified or self.moved or self.open_ended or self.unknown
        return not (has_placeholders or has_doubts or self.dropped or self.export)


class Report(msgspec.Struct):
    """What a salvage kept and lost, and what kind of node the new directory belongs to."""

    cluster_id: str
    node_id: str
    identity_kept: bool
    """Whether the new directory belongs to the same node. If not, it belongs to a new single node."""
    level_before: int
    level: int
    """The feature level of the new directory. It is raised only if the directory has placeholders."""
    new_history: bool
    """Whether positions may be used again for other events, so that the stores have new histories."""
    tokens: Tokens
    """What became of the access tokens. They are dropped if a revoked one could be among them."""
    stores: list[StoreReport] = []
    unknown: list[str] = []
    """Sentences that say what may be lost outside any one store, such as the end of the log."""
    notes: list[str] = []
    """Sentences about damage that cost nothing, and about what the user should do next."""
    saved_as: str | None = None
    """The name of the file in the new directory that has this report. A complete salvage writes none."""

    @property
    def complete(self) -> bool:
        """Whether it is certain that nothing was lost. The command's exit code tells this."""
        return not self.unknown and self.tokens != "dropped" and all(store.complete for store in self.stores)
