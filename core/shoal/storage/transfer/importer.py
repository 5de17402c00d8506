"""Receives a Raft snapshot and builds a new set of database files (a generation) from its chunks.

The databases in use are not touched until `Importer.finish` installs the new ones (shoal.storage.transfer.install).
After a crash the transfer resumes: the events already received are kept, and all other tables are sent again.
"""

# The chunks of a transfer arrive in this order, as do those of a backup:
# - `Manifest` announces the transfer.
# - `Events` bring most events, while the sender keeps working.
# - `TransferState` names the log entry as of which all the rest is sent.
# - `Events` bring the remaining events, and `Rows` the other tables. A `TableEnd` has the digest of each table.
# - `End` has the digest of the whole.

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import apsw

from shoal.errors import DiskFull, TransferRefused
from shoal.raft.state import Own
from shoal.storage.disk.files import Files
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.generation import DataLayout, current_generation
from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment import Identity
from shoal.storage.journal.segment_files import DISK_FULL
from shoal.storage.series.roll_up_rows import KEPT, ROWS
from shoal.storage.tables.schema import CATALOG_MIGRATIONS, STORE_MIGRATIONS
from shoal.storage.tables.verify_store import Verification
from shoal.storage.transfer.chunk_format import (
    CATALOG_STORE,
    FORMAT,
    STEP_INSTRUCTIONS,
    Body,
    ChunkReader,
    End,
    Events,
    Manifest,
    Rows,
    TableEnd,
    TransferState,
    encode_cursor,
    refused,
    whole_digest,
)
from shoal.storage.transfer.incoming_database import IncomingStore
from shoal.storage.transfer.incoming_generation import COMMIT_BYTES, IncomingGeneration, StoreKey
from shoal.storage.transfer.install import Install, complete, write_intent


class Importer:
    """Receives a copy of another node's databases. The transfer can resume after a reconnect or a restart.

    `feed` and `finish` may raise DiskFull or TransferRefused. TransferRefused means that the sender must start again
    from `cursor`. Both errors leave the current databases unchanged. After any other error the node must stop.

    `replaces` names the set of database files to replace, by default the current set. Use an importer from one thread
    at a time.
    """

    def __init__(
        self,
        files: Files,
        layout: DataLayout,
        identity: Identity,
        *,
        vfs: str | None = None,
        replaces: str | None = None,
        generation_class: type[IncomingGeneration] = IncomingGeneration,
    ) -> None:
        self._files = files
        self._layout = layout
        self._identity = identity
        with self._converting_errors():
            self._incoming = generation_class(
                files, layout, replaces or current_generation(files, layout), vfs=vfs
            )
        self._reader = ChunkReader()
        self._store_schema = 0
        self._state: TransferState | None = None
        """Says as of which entry the tables are sent. It is None until that chunk arrives, and after `feed` fails."""
        self._ends: list[TableEnd] = []
        self._complete = False
        self._uncommitted_bytes = 0
        self._verified: TransferState | None = None
        """The state that `verify` has accepted, so that `seal` need not verify it again."""
        self.on_step: Callable[[], bool] | None = None
        """SQLite's progress handler from the `TransferState` on. It returns False to continue, or raises to cancel."""

    @property
    def cursor(self) -> bytes:
        """The point from which a sender can resume the transfer.

        Earlier data is committed to SQLite. Raises DiskFull.
        """
        with self._converting_errors():
            return encode_cursor(self._incoming.cursor())

    @property
    def complete(self) -> bool:
        """Whether the whole transfer has arrived, so that `finish` can be called."""
        return self._complete

    def close(self) -> None:
        """Close the files. The committed data is kept, so that another importer can resume."""
        self._state = None
        self._complete = False
        self._incoming.close()

    def abandon(self) -> None:
        """Stop the transfer and remove the received data. Used when the leader's log is enough to catch up."""
        self.close()
        self._incoming.abandon()

    # -- taking chunks ---------------------------------------------------------------------------

    def feed(self, chunk: bytes, *, events_only: bool = False) -> None:
        """Process the next chunk of a transfer. After an error, the transfer must restart from its first chunk.

        With `events_only`, only events and roll-ups are imported. A later transfer must then supply the other tables.
        """
        try:
            with self._converting_errors():
                body = self._reader.read(chunk)
                if not events_only or _is_continued(body):
                    self._take(body, len(chunk))
        except BaseException:
            self._reader = ChunkReader()
            self._state = None
            self._complete = False
            raise

    def _take(self, body: Body, size: int) -> None:
        match body:
            case Manifest():
                self._begin(body)
            case Events():
                self._incoming.store((body.name, body.created_index)).append(body.after, body.rows)
            case TransferState():
                self._begin_state(body)
            case Rows():
                self._require_state()
                self._incoming.database(body.store).insert(body.table, body.rows)
            case TableEnd():
                self._end_table(body)
            case End():
                self._end(body)
        self._uncommitted_bytes += size
        if self._uncommitted_bytes >= COMMIT_BYTES:
            self._incoming.commit_stores()
            self._uncommitted_bytes = 0

    @contextmanager
    def _converting_errors(self) -> Iterator[None]:
        """Convert a full disk to DiskFull, and an invalid row to TransferRefused."""
        try:
            yield
        except (apsw.Error, OSError) as error:
            # If SQLite has already rolled back, our rollback fails too, and the real error is in `__context__`.
            causes = (error, error.__context__)
            if any(cause is not None and is_disk_full(cause) for cause in causes):
                raise self._full() from error
            if isinstance(error, apsw.ConstraintError | apsw.MismatchError):
                raise refused(f"a row does not fit the schema: {error}") from error
            raise
        except (TypeError, ValueError, OverflowError) as error:
            raise refused(f"a row is invalid: {error}") from error

    def _full(self, needed: str = "") -> DiskFull:
        free = self._files.free_bytes(self._layout.root)
        return DiskFull(
            f"the disk has no space for a copy of the leader's databases: {needed or f'{free:,} bytes are free'}; "
            "free some space, then the copying resumes automatically"
        )

    def _begin(self, manifest: Manifest) -> None:
        self._state = None
        self._complete = False
        if not is_supported(manifest):
            raise TransferRefused(
                f"node {manifest.node_id} sends format {manifest.format} with schemas {manifest.schemas}, which this "
                "release cannot read: install the release that the sending node runs"
            )
        # A backup names no cluster.
        if manifest.cluster_id not in ("", self._identity.cluster_id):
            raise TransferRefused(
                f"node {manifest.node_id} belongs to cluster {manifest.cluster_id}, but this node belongs to "
                f"{self._identity.cluster_id}: correct the addresses of the peers"
            )
        for directory, missing in self._incoming.missing_bytes(manifest).items():
            free = self._files.free_bytes(directory)
            if free < missing:
                raise self._full(f"{missing:,} bytes are needed at {directory}, but only {free:,} are free")
        self._store_schema = manifest.schemas[1]
        self._incoming.begin(manifest)

    def _begin_state(self, state: TransferState) -> None:
        """Clear all tables except those of events and roll-ups, and remove the stores that the sender no longer has."""
        incoming = self._incoming
        keys = [store.key for store in state.stores]
        if len({name for name, _ in keys}) != len(keys):
            raise refused("two stores have the same name")
        for key in [key for key in incoming.stores if key not in keys]:
            incoming.remove_store(key)
        for key in keys:
            incoming.open_store(key, self._store_schema).clear()
        incoming.catalog.clear()
        for database in incoming.databases():
            database.connection.set_progress_handler(self.on_step, STEP_INSTRUCTIONS)
        self._state = state
        self._ends = []
        self._complete = False

    def _end_table(self, end: TableEnd) -> None:
        self._require_state()
        if self._incoming.database(end.store).digest_of(end.table) != end.digest:
            raise refused(f"table {end.table!r} of store {end.store!r} does not match its digest")
        self._ends.append(end)

    def _end(self, end: End) -> None:
        state = self._require_state()
        names = [*(store.name for store in state.stores), CATALOG_STORE]
        wanted = [(name, table) for name in names for table in self._incoming.database(name).tables]
        received = [(each.store, each.table) for each in self._ends]
        if sorted(received) != sorted(wanted) or end.digest != whole_digest(state, self._ends):
            raise refused("the received tables are incomplete")
        if self._incoming.catalog.stores() != sorted(store.key for store in state.stores):
            raise refused("the catalogue does not match the received stores")
        self._complete = True

    def _require_state(self) -> TransferState:
        if self._state is None or self._complete:
            raise refused("rows arrived out of sequence")
        return self._state

    # -- the end ---------------------------------------------------------------------------------

    def finish(self, journal: Journal) -> tuple[int, int]:
        """Verify, sync and install the received databases. Returns the index and term of their last entry.

        The caller must close the old databases first. If this raises DiskFull or TransferRefused, the old databases are
        unchanged and can be reopened. After success, the journal continues from the returned entry.
        """
        state = self._require_complete()
        if state.index < journal.first_index - 1:
            raise TransferRefused(
                f"the Raft snapshot is at entry {state.index}, but the journal begins at {journal.first_index}: "
                "request a newer snapshot"
            )
        if not journal.has_space_to_reset():
            raise self._full()
        incoming = self._incoming
        with self._converting_errors():
            old_stores = incoming.old_stores()
        self.seal()
        install = Install(
            state.index,
            state.term,
            state.configuration,
            state.configuration_index,
            incoming.generation,
            incoming.replaces,
            old_stores,
        )
        # This is the point of no return. Once the intent is on the disk, a restart completes the install.
        write_intent(self._files, self._layout, install)
        complete(self._files, self._layout, journal, install)
        return state.index, state.term

    def verify(self) -> None:
        """Do the long part of `finish` while the old databases are still open. Fails like `feed`."""
        state = self._require_complete()
        # If the verification fails or is cancelled, this stays false, so that `finish` refuses the copy.
        self._complete = False
        with self._converting_errors():
            self._verify(state)
        self._complete = True
        self._verified = state

    def seal(self) -> TransferState:
        """Verify, sync and close the received databases, and return their state. Raises TransferRefused, DiskFull."""
        state = self._require_complete()
        with self._converting_errors():
            if self._verified is not state:
                self._verify(state)
            self._incoming.make_durable()
        self.close()
        return state

    @contextmanager
    def inspecting(self) -> Iterator[dict[StoreKey, IncomingStore]]:
        """Yield the stores of a complete transfer, before `seal`. Raises TransferRefused and DiskFull."""
        self._require_complete()
        with self._converting_errors():
            yield self._incoming.stores

    def _require_complete(self) -> TransferState:
        if self._state is None or not self._complete:
            raise refused("it is not complete, because chunks are missing")
        return self._state

    def _verify(self, state: TransferState) -> None:
        """Verify every event against the hash chains. A copy that fails is removed, so the transfer starts over."""
        found = Verification()
        incoming = self._incoming
        for store in incoming.stores.values():
            # Rebuild what is not sent, such as the index of tags, and remove the events that were deleted meanwhile.
            store.derive()
        for database in incoming.databases():
            database.put_identity(self._identity.cluster_id, self._identity.incarnation)
            database.verify(found)
            if database.applied != (state.index, state.term):
                found.add(
                    database.path.name, f"the database is at entry {database.applied[0]}, not {state.index}"
                )
        if not found.ok:
            self.abandon()
            problem = found.problems[0]
            raise refused(f"the copy failed verification and was removed: {problem.where}: {problem.what}")


def _is_continued(body: Body) -> bool:
    """Whether a chunk of a backup is still needed if an incremental backup follows."""
    if isinstance(body, Rows | TableEnd):
        # These two carry the roll-ups, of which an increment has only the new ones.
        return body.table in (KEPT, ROWS)
    return not isinstance(body, End)


def is_supported(manifest: Manifest) -> bool:
    """Whether this release supports the format of the announced transfer."""
    catalog_schema, store_schema = manifest.schemas
    return (
        manifest.format == FORMAT
        and 0 < catalog_schema <= len(CATALOG_MIGRATIONS)
        and 0 < store_schema <= len(STORE_MIGRATIONS)
    )


class ManifestOnly:
    """Takes the place of `Importer` on a witness, which is a voting member without databases.

    A witness reads only the manifest, to learn at which entry its journal must restart (see docs/design/raft.md).
    """

    def __init__(self, manifest: Manifest) -> None:
        self._manifest = manifest

    def finish(self, journal: Journal) -> tuple[int, int]:
        """Reset the journal to begin after the snapshot's last entry, and return that entry's index and term.

        Raises TransferRefused if the journal has already reached that entry. If DiskFull is raised, nothing has
        changed. If OSError is raised, the node must stop.
        """
        manifest = self._manifest
        if manifest.index < journal.first_index or journal.term_at(manifest.index) == manifest.term:
            raise TransferRefused(
                f"the journal stays as it is, because it has meanwhile reached the snapshot's entry {manifest.index}"
            )
        if not journal.has_space_to_reset():
            raise DiskFull(DISK_FULL)
        journal.reset_to(manifest.index, manifest.term, manifest.configuration, manifest.configuration_index)
        return manifest.index, manifest.term

    def close(self) -> None:
        """Do nothing, because a witness opens no files for a transfer."""


def witness_receiver(chunk: bytes, cluster_id: str | None, own: Own) -> ManifestOnly | None:
    """Return a `ManifestOnly` receiver if the first chunk lists this node as a witness, otherwise None.

    Raises TransferRefused if the chunk is invalid or belongs to another cluster.
    """
    manifest = ChunkReader().read(chunk)
    if not isinstance(manifest, Manifest) or manifest.cluster_id != cluster_id:
        raise TransferRefused(
            "the Raft snapshot does not begin with this cluster's manifest: correct the addresses of the peers"
        )
    members = manifest.configuration.members
    mine = next((m for m in members if (m.node_id, m.incarnation) == (own.node_id, own.incarnation)), None)
    return ManifestOnly(manifest) if mine is not None and mine.witness else None
