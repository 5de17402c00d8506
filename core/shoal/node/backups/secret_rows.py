"""Reads and writes the private documents that can have secrets, directly in a store's database. All calls block.

A private document is a row of the table `snapshot` whose stream begins with `PRIVATE_PREFIX`. The columns are stream,
version, epoch_us, data, content_type, metadata, metadata_type and digest. The document's content is in `data`, and its
secrets are in `metadata`.
"""

from __future__ import annotations

from typing import Final

import apsw

from shoal.errors import DatabaseCorrupt
from shoal.model.encoding.names import PRIVATE_PREFIX, WITH_CREDENTIALS
from shoal.node.backups.secrets import Document, Documents
from shoal.storage.tables.database import Database
from shoal.storage.tables.hash_chain import row_digest

_BEGINNING_WITH: Final = (
    "SELECT * FROM snapshot WHERE stream >= ?1 AND stream < ?1 || x'ff' ORDER BY stream, version"
)


def read_documents(connection: apsw.Connection, *, sessions: bool = False) -> dict[str, Document]:
    """Return the documents with credentials, and with `sessions` also those of inputs. Raises DatabaseCorrupt."""
    # `WITH_CREDENTIALS` has the prefixes of the documents with passwords or keys: those of alarms, connectors and
    # devices. Below "inputs/", each MQTT input keeps its session with the broker, whose secret is the client id.
    documents = {}
    for prefix in (*WITH_CREDENTIALS, "inputs/") if sessions else WITH_CREDENTIALS:
        for row in [*connection.execute(_BEGINNING_WITH, (PRIVATE_PREFIX + prefix,))]:
            if row_digest(row[:-1]) != row[-1]:
                raise DatabaseCorrupt(f"the store's record of its {prefix} is damaged: run `shoal verify`")
            documents[row[0].removeprefix(PRIVATE_PREFIX)] = Document(row[1], row[3], row[5])
    return documents


def write_documents(database: Database, documents: Documents) -> None:
    """Replace documents in a database that no node has used yet. The caller commits."""
    for name, document in documents.items():
        fields = (PRIVATE_PREFIX + name, document.version, 0, document.content, None, document.secrets, None)
        # This does nothing if a transaction is open, so all documents share one.
        database.begin()
        database.connection.execute("DELETE FROM snapshot WHERE stream = ?", fields[:1])
        database.connection.execute(
            "INSERT INTO snapshot VALUES (?,?,?,?,?,?,?,?)", (*fields, row_digest(fields))
        )
