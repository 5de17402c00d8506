"""Receives a Raft snapshot on a witness, which needs no databases, only the new start of its journal.

The entries that the witness skips are missing only on the witness; see docs/design/consensus.md.
"""

from __future__ import annotations

from shoal.errors import DiskFull, TransferRefused
from shoal.raft.state import Own
from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment_files import DISK_FULL
from shoal.storage.transfer.chunk_format import ChunkReader, Manifest


class ManifestOnly:
    """Replaces `Importer` on a witness, which needs no databases, only the new start of its journal.

    The entries that the witness skips are missing only on the witness; see docs/design/consensus.md.
    """

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest

    def finish(self, journal: Journal) -> tuple[int, int]:
        """Restart the journal after the manifest's entry, and return that entry's index and term.

        Raises TransferRefused if the journal already holds the entry and so lacks nothing, DiskFull (nothing
        has changed) or OSError (the node must stop).
        """
        told = self._manifest
        if told.index < journal.first_index or journal.term_at(told.index) == told.term:
            raise TransferRefused(f"entry {told.index} has arrived meanwhile: the journal stays as it is")
        if not journal.has_space_to_reset():
            raise DiskFull(DISK_FULL)
        journal.reset_to(told.index, told.term, told.configuration, told.configuration_index)
        return told.index, told.term

    def close(self) -> None:
        """Do nothing, because a witness opens no files for a transfer."""


def for_a_witness(chunk: bytes, cluster_id: str | None, own: Own) -> ManifestOnly | None:
    """The receiver for a first chunk whose configuration lists this node as a witness, otherwise None.

    Raises TransferRefused if the chunk is invalid or belongs to another cluster.
    """
    manifest = ChunkReader().read(chunk)
    if not isinstance(manifest, Manifest) or manifest.cluster_id != cluster_id:
        raise TransferRefused(
            "a copy does not begin with a manifest of this cluster: correct the addresses of the peers"
        )
    members = manifest.configuration.members
    mine = next((m for m in members if (m.node_id, m.incarnation) == (own.node_id, own.incarnation)), None)
    return ManifestOnly(manifest) if mine is not None and mine.witness else None
