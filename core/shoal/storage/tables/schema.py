"""The SQLite schema, as numbered migrations, and the migrations that belong to each feature level.

Each migration runs in its own transaction and sets `user_version` to its number. A release refuses a file with
migrations that it does not know. To keep a downgrade possible, a file is migrated only as far as the active feature
level requires.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from typing import Final, NamedTuple

import apsw

from shoal.errors import StorageError

STORE_MIGRATIONS: tuple[str, ...] = (
    """
    CREATE TABLE meta (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
    CREATE TABLE stream (
        id INTEGER PRIMARY KEY,
        name TEXT NOT NULL UNIQUE,
        version INTEGER NOT NULL,
        visible_from INTEGER NOT NULL,
        tombstoned INTEGER NOT NULL,
        chain BLOB NOT NULL,
        digest BLOB NOT NULL
    );
    CREATE TABLE type (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, events INTEGER NOT NULL);
    CREATE TABLE tag (id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE, events INTEGER NOT NULL);
    CREATE TABLE event (
        position INTEGER PRIMARY KEY,
        stream INTEGER NOT NULL,
        version INTEGER NOT NULL,
        type INTEGER NOT NULL,
        event_id NOT NULL,
        own_id INTEGER NOT NULL,
        epoch_us INTEGER NOT NULL,
        reading_us INTEGER,
        data BLOB NOT NULL,
        content_type TEXT,
        metadata BLOB,
        metadata_type TEXT,
        tags BLOB,
        chain BLOB NOT NULL
    );
    CREATE UNIQUE INDEX event_by_stream ON event (stream, version);
    CREATE UNIQUE INDEX event_by_id ON event (event_id, stream);
    CREATE INDEX event_by_type ON event (type, position);
    CREATE TABLE tagged (tag INTEGER, position INTEGER, PRIMARY KEY (tag, position)) WITHOUT ROWID;
    CREATE TABLE snapshot (
        stream TEXT NOT NULL,
        version INTEGER NOT NULL,
        epoch_us INTEGER NOT NULL,
        data BLOB NOT NULL,
        content_type TEXT,
        metadata BLOB,
        metadata_type TEXT,
        digest BLOB NOT NULL,
        PRIMARY KEY (stream, version)
    ) WITHOUT ROWID;
    CREATE TABLE reclaim (stream INTEGER PRIMARY KEY)
    """,
    """
    CREATE TABLE subscription (
        name TEXT PRIMARY KEY,
        life INTEGER NOT NULL,
        type TEXT NOT NULL,
        selector TEXT NOT NULL,
        start_from NOT NULL,
        options TEXT NOT NULL,
        checkpoint INTEGER NOT NULL,
        settled BLOB NOT NULL,
        attempts BLOB NOT NULL,
        created_us INTEGER NOT NULL,
        advanced_us INTEGER NOT NULL,
        digest BLOB NOT NULL
    ) WITHOUT ROWID;
    CREATE TABLE parked (
        subscription TEXT NOT NULL,
        position INTEGER NOT NULL,
        stream TEXT NOT NULL,
        reason TEXT NOT NULL,
        attempts INTEGER NOT NULL,
        replaying INTEGER NOT NULL,
        digest BLOB NOT NULL,
        PRIMARY KEY (subscription, position)
    ) WITHOUT ROWID;
    CREATE INDEX parked_replaying ON parked (subscription, position) WHERE replaying;
    CREATE INDEX parked_by_stream ON parked (stream)
    """,
    """
    CREATE TABLE deletion (
        stream INTEGER PRIMARY KEY,
        version INTEGER NOT NULL,
        chain BLOB NOT NULL,
        known_from INTEGER NOT NULL,
        epoch_us INTEGER NOT NULL,
        total INTEGER NOT NULL,
        life_from INTEGER,
        uncounted INTEGER,
        digest BLOB NOT NULL
    );
    CREATE INDEX deletion_by_total ON deletion (total) WHERE known_from <= version;
    CREATE TABLE deleted_id (
        stream INTEGER NOT NULL,
        event_id NOT NULL,
        version INTEGER NOT NULL,
        position INTEGER,
        stored BLOB,
        PRIMARY KEY (stream, event_id)
    ) WITHOUT ROWID;
    CREATE INDEX deleted_id_by_version ON deleted_id (stream, version);
    CREATE TABLE removed (
        kind TEXT NOT NULL,
        name TEXT NOT NULL,
        position INTEGER NOT NULL,
        digest BLOB NOT NULL,
        PRIMARY KEY (kind, name)
    ) WITHOUT ROWID;
    CREATE TABLE stream_size (
        stream INTEGER NOT NULL,
        block INTEGER NOT NULL,
        bytes INTEGER NOT NULL,
        PRIMARY KEY (stream, block)
    ) WITHOUT ROWID
    """,
    """
    CREATE TABLE clock_block (block INTEGER PRIMARY KEY, lowest_us INTEGER, highest_us INTEGER);
    ALTER TABLE event ADD COLUMN occurred_us INTEGER
    """,
    """
    CREATE TABLE related (id BLOB, position INTEGER, PRIMARY KEY (id, position)) WITHOUT ROWID;
    CREATE TABLE related_backlog (position INTEGER PRIMARY KEY);
    INSERT INTO related_backlog SELECT position FROM event ORDER BY position DESC LIMIT 1
    """,
    """
    CREATE TABLE roll_up (
        id INTEGER PRIMARY KEY,
        stream INTEGER NOT NULL,
        life INTEGER NOT NULL,
        start_us INTEGER NOT NULL,
        interval_us INTEGER NOT NULL,
        end_us INTEGER NOT NULL,
        data BLOB NOT NULL,
        digest BLOB NOT NULL
    );
    CREATE INDEX roll_up_by_time ON roll_up (stream, life, start_us, interval_us, end_us);
    CREATE TABLE rolled_up (
        stream INTEGER NOT NULL,
        life INTEGER NOT NULL,
        count INTEGER NOT NULL,
        checksum BLOB NOT NULL,
        PRIMARY KEY (stream, life)
    ) WITHOUT ROWID
    """,
    # Levels 5 to 10 change no table. The schema version tells a salvage the level if the catalogue is destroyed.
    "",
    "",
    "",
    "",
    "",
    "",
)
"""The migrations of a store's file.

- A `digest` column covers the other columns of its row (shoal.storage.tables.hash_chain).
- `stream.chain` is the chain value of the stream's last event, or `GENESIS` after a hard delete.
- `reclaim` lists the deleted streams that still have rows.
- In `subscription`, `selector` and `options` are JSON, and `settled` and `attempts` are msgpack.
- `deletion` has a stream's last deleted or removed version and the chain value of that event. It also determines how
  long the ids in `deleted_id` are remembered (shoal.model.machine.deleted_ids).
- `removed` has the last removed positions, which append conditions need (shoal.model.machine.removed_positions).
- `stream_size` has the size of each block of 1,024 versions of a stream (shoal.storage.tables.sizes_db).
- `clock_block` has the time range of each block of positions (shoal.storage.tables.time_index).
- `event.occurred_us` is the time that the sender gave to the event.
- `related` and `related_backlog` are the index of causation and correlation ids (shoal.storage.tables.related_index).
- `roll_up` and `rolled_up` hold roll-ups (shoal.storage.tables.roll_ups_db). `roll_up` has row ids, because a table
  without them gives every row of over 1,000 bytes an overflow page. Its index has `end_us`, so that a read by time
  fetches only the rows that it returns.
"""

SUBSCRIPTIONS_SINCE = 2
"""The number of the migration that created the subscription tables."""

CATALOG_MIGRATIONS: tuple[str, ...] = (
    """
    CREATE TABLE meta (key TEXT PRIMARY KEY, value) WITHOUT ROWID;
    CREATE TABLE store (name TEXT PRIMARY KEY, created_index INTEGER NOT NULL) WITHOUT ROWID
    """,
    # Feature level 2 changes no table. This empty migration raises the schema version, so older releases refuse the
    # file.
    "",
    # Feature level 3 changes no catalogue table. The empty migration makes older releases refuse the file.
    "",
    # Feature level 4 changes no catalogue table either. Older releases would take its placeholders for ordinary events.
    "",
    # Feature level 5: older releases cannot decode its alarms.
    "",
    # Feature level 6: older releases would not notice that backups are missing.
    "",
    # Feature level 7: older releases cannot decode the default targets of alarms.
    "",
    # Feature level 8: older releases cannot decode the reminders of alarms, and would ignore their mutes.
    "",
    # Feature level 9: older releases cannot decode the log entries of an import.
    "",
    # Feature level 10: older releases cannot decode the new options of subscriptions.
    "",
)

TOKENS: Final = "tokens"
"""The catalogue's `meta` key for the cluster's shared access tokens (shoal.model.machine.shared_tokens)."""

RECHAINED: Final = "rechained"
"""The `meta` key for the entry at which a salvage computed the hashes of events again."""

RESTORED_FROM: Final = "restored_from"
"""The key in the catalogue's meta table for the history that was restored. Earlier releases know no other origin."""
SALVAGED: Final = "salvaged"
"""The `meta` key for the entry at which a salvage wrote the roll-ups again, from feature level 4 on."""

CORRECTIONS: Final = "corrections"
"""A store's `meta` key for the corrections of event times (shoal.model.time.corrections)."""


class Schemas(NamedTuple):
    """The schema versions (numbers of migrations) of the catalogue database and of each store's database."""

    catalog: int
    store: int


SCHEMAS: Final[Mapping[int, Schemas]] = {
    1: Schemas(1, 2),
    2: Schemas(2, 4),
    3: Schemas(3, 5),
    4: Schemas(4, 6),
    5: Schemas(5, 7),
    6: Schemas(6, 8),
    7: Schemas(7, 9),
    8: Schemas(8, 10),
    9: Schemas(9, 11),
    10: Schemas(10, 12),
}
"""The schema versions of the catalogue and of a store's database at each feature level.

A schema version is the number of migrations applied.
"""


def schema_of(connection: apsw.Connection) -> int:
    """Return how many schema migrations have been applied to the database.

    This uses `execute()` because apsw caches its statements, but not those of `pragma()`.
    """
    return int(connection.execute("PRAGMA user_version").get)


def columns_at(schema: int) -> dict[str, int]:
    """Return the number of columns of each table that a store's file has after `schema` migrations."""
    with closing(apsw.Connection(":memory:")) as connection:
        migrate(connection, STORE_MIGRATIONS, "memory", schema)
        return dict(connection.execute("SELECT name, ncol FROM pragma_table_list"))


def level_of_catalog(schema: int) -> int:
    """Return the feature level of a catalogue database that has had `schema` migrations applied."""
    return max(
        (level for level, schemas in SCHEMAS.items() if schemas.catalog <= schema), default=min(SCHEMAS)
    )


def migrate(
    connection: apsw.Connection, migrations: tuple[str, ...], name: str, through: int | None = None
) -> None:
    """Apply the missing migrations up to number `through`, or all of them if `through` is None.

    Raises StorageError if the database was written by a later release.
    """
    done = schema_of(connection)
    if done > len(migrations):
        raise StorageError(
            f"{name}: written by a later release (schema {done}, but this release supports up to {len(migrations)}). "
            "Install that release again"
        )
    for number, script in enumerate(migrations[done:through], start=done + 1):
        connection.execute("BEGIN IMMEDIATE")
        try:
            connection.execute(script)
            connection.execute(f"PRAGMA user_version = {number}")
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:  # after some errors SQLite has rolled back by itself
                connection.execute("ROLLBACK")
            raise
