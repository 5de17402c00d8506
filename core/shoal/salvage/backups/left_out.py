"""Reads the secrets, which backups leave out, from a stopped node's directory, so that a restore can keep them.

The directory may be damaged, and is never changed.
"""

# A *document* is internal data, such as a connector's definition, which is stored as a snapshot of a private stream.
# Its metadata holds its secrets: passwords, keys, or the client id of an MQTT input's session.

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Any

from shoal.config import Config
from shoal.errors import StorageError
from shoal.model.encoding.names import PRIVATE_PREFIX, WITH_CREDENTIALS, is_session
from shoal.model.machine.commands import AppendAndSave, SaveSnapshot
from shoal.node.backups.replacement import Former
from shoal.node.backups.secrets import Document
from shoal.raft.history import history_id
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.histories import histories_of
from shoal.salvage.logged import commands_of
from shoal.salvage.sources import open_source
from shoal.salvage.sqlite_pages import Found, open_database
from shoal.storage.tables.database import origins_in
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import STORE_MIGRATIONS


def has_secrets(stream_id: str) -> bool:
    """Return whether the snapshots of this stream are documents whose metadata backups leave out."""
    name = stream_id.removeprefix(PRIVATE_PREFIX)
    return name != stream_id and (name.startswith(WITH_CREDENTIALS) or is_session(name))


def rows_with_secrets(directory: DamagedDirectory, store: DamagedStore) -> Iterator[tuple[Any, ...]]:
    """Yield the intact rows of the documents that have secrets, from the file and then from the journal.

    A row is (stream, version, epoch_us, data, content_type, metadata, metadata_type). The secrets are its metadata.
    """
    with open_database(store.path, STORE_MIGRATIONS, opener=directory.opener) as file:
        rows = (item.values for item in file.walk("snapshot") if isinstance(item, Found))
        # The last column is a checksum of the others.
        intact = (row[:-1] for row in rows if row_digest(row[:-1]) == row[-1])
        # The table is sorted by stream, so the walk can end after the private ones.
        leading = takewhile(lambda row: row[0][: len(PRIVATE_PREFIX)] <= PRIVATE_PREFIX, intact)
        yield from (row for row in leading if has_secrets(row[0]))
    for _, _, command in commands_of(directory, store):
        saved = command.document if isinstance(command, AppendAndSave) else command
        if isinstance(saved, SaveSnapshot) and has_secrets(saved.stream_id) and saved.metadata is not None:
            yield saved.stream_id, saved.version, 0, saved.data, None, saved.metadata, None


def former_node(config: Config) -> Former:
    """Return the secrets that can be read in a node whose data is about to be replaced."""
    try:
        directory = DamagedDirectory(config, open_source)
        found = directory.stores()
        # A `Document` takes a row's version, data and metadata. The rows are sorted by version, so that the latest
        # version of each document replaces the earlier ones.
        stores = {
            store.name: {
                row[0].removeprefix(PRIVATE_PREFIX): Document(row[1], row[3], row[5])
                for row in sorted(rows_with_secrets(directory, store), key=lambda row: row[1])
            }
            for store in found
        }
    except StorageError:  # This may be why the node is restored. The restore lists each secret that it lacks.
        return Former((), {})
    identity = directory.identity
    # The node's history id and its origins (the histories from which it descends) tell the restore whether the backup
    # is related to this node. The 0 asks for the id of the whole log, instead of that of one store.
    histories = (history_id(directory.configuration, identity.cluster_id, 0),) if identity else ()
    origins = origins_in(directory.catalog) if directory.catalog else None
    return Former(histories, stores, origins, histories_of(directory, found))
