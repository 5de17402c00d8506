"""Tests that replaying the log brings all of the engine's databases to the same last applied entry."""

from __future__ import annotations

import errno

import apsw
import msgspec
import pytest
from msgspec import structs

from shoal.errors import DiskFull, StorageError
from shoal.model.machine.commands import (
    Append,
    ChangeTokens,
    CorrectTimes,
    CreateStore,
    CreateSubscription,
    Definition,
    DeleteStream,
    DropStore,
    Parked,
    Proposal,
    ProposedEvent,
    SaveSnapshot,
    Settle,
    Write,
    encode,
)
from shoal.model.machine.head import Head
from shoal.model.machine.machine import RowsAppended, StoreState, decide
from shoal.model.machine.shared_tokens import SharedTokens
from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionDeleted
from shoal.model.time.corrections import Correction
from shoal.raft.log import Configuration, Kind
from shoal.security.tokens import make_token
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.engine.engine import Engine, Report, Settings
from shoal.storage.journal.segment import Identity, Record
from shoal.storage.queries import queries
from shoal.storage.recovery import remove_orphans
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.schema import CATALOG_MIGRATIONS, SCHEMAS, STORE_MIGRATIONS, migrate
from shoal.store.common.ports import ApplyEntry, StoreChanges
from shoal.types import ANY_VERSION, SubscriptionOptions
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import build_image
from tests.support.fixtures.nodes import IDENTITY

SETTINGS = Settings(commit_rows=1_000, commit_bytes=1 << 20, cache_bytes=1 << 20, wal_limit_bytes=1 << 24)


def engine(directory, settings=SETTINGS, identity=IDENTITY):
    directory.mkdir(exist_ok=True)
    return Engine(directory, settings, identity, lambda _name: directory, RealFiles())


def record(index, *commands):
    payload = encode(Proposal(index * 10, index * 10, list(commands)))
    return Record(Kind.NORMAL, index, 1, payload, 0, 0, 0, 0)


def append(store, stream, count=1):
    events = [ProposedEvent(f"{store}-{stream}-{n}", False, "e", b"1", tags=["t"]) for n in range(count)]
    return Append(store, [Write(stream, ANY_VERSION, events)])


def subscribe(store):
    definition = Definition("all", b"{}", "beginning")
    return CreateSubscription(store, "mail", definition, SubscriptionOptions(), [])


GENERATION = 21
"""The `generation` (epoch) of the subscription that log entry 2 creates.

It equals the timestamp that the store would give its next event when the subscription is created.
"""

CORRECTION = Correction("c", 2, 3, 5)
REVOKED, GOOD = make_token("admin")[1], make_token("read", streams=["a-*"])[1]

LOG = [
    record(1, CreateStore("a"), CreateStore("b")),
    record(2, append("a", "s", 3), append("b", "s"), subscribe("a")),
    record(3, append("missing", "s"), ChangeTokens([REVOKED, GOOD], [])),
    record(4, DropStore("b")),
    record(
        5,
        append("b", "s"),
        append("a", "t"),
        Settle("a", "mail", GENERATION, 2, [4], [Parked(3, "s", "why", 2)]),
    ),
    record(6, CreateStore("b"), ChangeTokens([REVOKED], [REVOKED.id]), CorrectTimes("a", CORRECTION)),
    record(7, append("b", "u")),
]

TOKENS = SharedTokens(6, (GOOD,), (REVOKED.id,))


def stream_versions(made):
    return {
        name: [
            (info.stream_id, info.version)
            for info in queries.streams(store.connection, "", None, None, 99, True)
        ]
        for name, store in made.stores.items()
    }


ALL_STREAMS = {"a": [("s", 2), ("t", 0)], "b": [("u", 0)]}


def subscribed(made):
    return {
        (store, name, state.checkpoint, state.settled, sum(file.parked_counts.get(name, ())))
        for store, file in made.stores.items()
        for name, state in file.subscriptions().items()
    }


SUBSCRIBED = {("a", "mail", 2, (4,), 1)}


def test_a_log_replays_to_its_end(tmp_path):
    made = engine(tmp_path / "db")
    assert made.replay(LOG) == 7
    assert stream_versions(made) == ALL_STREAMS
    report = made.commit()
    assert (report.index, report.positions, report.durable_index) == (7, {"a": 4, "b": 1}, 0)
    assert made.make_durable().durable_index == 7
    assert [path.name for path in (tmp_path / "db").glob("b-*.db")] == ["b-6.db"]
    assert remove_orphans(RealFiles(), made) == []
    made.close()
    again = engine(tmp_path / "db")
    assert (again.oldest_applied, again.newest_applied) == (7, 7)
    assert stream_versions(again) == ALL_STREAMS
    again.close()


@pytest.mark.parametrize("first", range(len(LOG) + 1))
@pytest.mark.parametrize("which", ["all", "stores", "catalog", "a"])
def test_replay_aligns_databases_that_were_committed_at_different_entries(tmp_path, first, which):
    """A power cut leaves some databases further ahead than others. Replay must still apply each entry exactly once."""
    made = engine(tmp_path / "db")
    made.replay(LOG[:first])
    if which in {"all", "stores"}:
        for store in made.stores.values():
            store.commit(made.applied_index, 1)
    if which in {"all", "catalog"}:
        made.catalog.commit(made.applied_index, 1)
    if which == "a" and "a" in made.stores:
        made.stores["a"].commit(made.applied_index, 1)
    made.close()
    again = engine(tmp_path / "db")
    again.replay(each for each in LOG if each.index > again.oldest_applied)
    again.commit()
    assert stream_versions(again) == ALL_STREAMS
    assert subscribed(again) == SUBSCRIBED
    assert again.shared_tokens == TOKENS
    assert again.stores["a"].state.corrections == (CORRECTION,)
    again.close()


def decided(name, stream, version, position):
    row = (
        stream,
        version,
        position,
        f"{name}-{position}",
        "e",
        position,
        b"1",
        None,
        None,
        None,
        None,
        position,
        None,
    )
    change = RowsAppended([row], [False], [(stream, Head(version))], position)
    return StoreChanges(name, [change], StoreState(position, position))


def test_applying_entries_in_a_batch_equals_applying_them_one_by_one(tmp_path):
    """The results are equal even if one batch creates a store, drops it and creates it again."""
    entries = [
        ApplyEntry(1, 1, [], [CreateStore("a"), CreateStore("b")], 1),
        ApplyEntry(2, 1, [decided("a", "s", 0, 1), decided("b", "s", 0, 1)], [], 1),
        ApplyEntry(3, 1, [decided("a", "s", 1, 2)], [], 1),
        ApplyEntry(4, 1, [decided("b", "gone", 0, 2)], [DropStore("b")], 1),
        ApplyEntry(5, 1, [decided("a", "t", 0, 3)], [CreateStore("b")], 1),
        ApplyEntry(6, 1, [decided("b", "u", 0, 1)], [], 1),
    ]
    together, alone = engine(tmp_path / "together"), engine(tmp_path / "alone")
    together.apply(entries)
    for entry in entries:
        alone.apply([entry])
    assert stream_versions(together) == stream_versions(alone) == {"a": [("s", 1), ("t", 0)], "b": [("u", 0)]}
    assert together.commit() == alone.commit() == Report(6, {"a": 3, "b": 1}, 0)
    together.close()
    alone.close()


@pytest.mark.parametrize("committed", range(len(LOG) + 1))
@pytest.mark.parametrize("commit_rows", [1, 1_000])
def test_a_rollback_and_replay_come_to_the_same_state(tmp_path, committed, commit_rows):
    """A rollback, as after a full disk, also undoes creating and dropping stores. A replay must redo both."""
    made = engine(tmp_path / "db")
    made.replay(LOG[:committed])
    made.commit()
    made.replay(LOG[committed:])
    made.rollback()
    made._settings = structs.replace(SETTINGS, commit_rows=commit_rows)
    assert made.oldest_applied == made.applied_index
    made.replay(each for each in LOG if each.index > made.oldest_applied)
    assert stream_versions(made) == ALL_STREAMS
    assert subscribed(made) == SUBSCRIBED
    assert made.shared_tokens == TOKENS
    assert made.stores["a"].state.corrections == (CORRECTION,)
    made.commit()
    made.close()


def test_commits_are_due_by_rows_or_bytes(tmp_path):
    settings = Settings(commit_rows=3, commit_bytes=1 << 20, cache_bytes=1 << 20, wal_limit_bytes=1 << 24)
    made = engine(tmp_path / "db", settings)
    made.replay([record(1, CreateStore("a"))])
    assert not made.commit_due
    made.replay([record(2, append("a", "s", 3))])
    assert made.oldest_applied == 2  # Replay commits automatically.
    made.replay([record(3, subscribe("a"))])
    state = made.stores["a"].state
    known = made.stores["a"].subscription("mail")
    made._apply_changes(made.stores["a"], [SubscriptionChanged(known)], state, 1)
    assert not made.commit_due
    made._apply_changes(made.stores["a"], [SubscriptionDeleted("mail")], state, 2)
    assert made.commit_due  # Any change counts as one row, even a deletion.
    made.close()


def large(part, number):
    """Returns a command that stores an event or a snapshot.

    `part` selects what is large, such as "tags" or "snapshot".
    """
    if part == "snapshot":
        return SaveSnapshot("a", "s", number, b"1" * 9_000)
    fields = {"data": b"1", part: ["t" * 9_000] if part == "tags" else b"1" * 9_000}
    return Append("a", [Write("s", ANY_VERSION, [ProposedEvent(f"id-{number}", False, "e", **fields)])])


@pytest.mark.parametrize("part", ["data", "metadata", "tags", "snapshot"])
def test_any_large_part_of_a_command_makes_a_commit_due(tmp_path, part):
    """Metadata must count towards `commit_bytes`, or uncommitted events could exhaust the memory."""
    settings = Settings(commit_rows=1_000, commit_bytes=10_000, cache_bytes=1 << 20, wal_limit_bytes=1 << 24)
    made = engine(tmp_path / "db", settings)
    made.replay([record(1, CreateStore("a"))])
    made.commit()
    made.replay([record(2, large(part, 2))])
    assert (made.oldest_applied, made.commit_due) == (1, False)
    made.replay([record(3, large(part, 3))])
    assert made.oldest_applied == 3
    made.apply([ApplyEntry(4, 1, [], [], 10_000)])
    assert made.commit_due
    made.close()


def test_another_identity_is_refused(tmp_path):
    made = engine(tmp_path / "db")
    made.replay(LOG)
    made.commit()
    made.close()
    with pytest.raises(StorageError, match="another journal"):
        engine(tmp_path / "db", identity=Identity("cluster", "node", b"j" * 16))


def test_a_large_wal_is_checkpointed_and_truncated(tmp_path):
    settings = Settings(commit_rows=10**6, commit_bytes=1 << 30, cache_bytes=1 << 20, wal_limit_bytes=1 << 16)
    made = engine(tmp_path / "db", settings)
    made.replay([record(1, CreateStore("a")), record(2, append("a", "s", 2_000))])
    made.commit()
    assert made.stores["a"].db.wal_bytes() == 0
    assert made.stores["a"].db.durable_index == 2
    made.close()


@pytest.mark.parametrize(
    ("error", "full"),
    [
        (apsw.FullError("x"), True),
        (OSError(errno.ENOSPC, "x"), True),
        (DiskFull("x"), True),
        (OSError(errno.EIO, "x"), False),
        (apsw.IOError("x"), False),
        (apsw.CorruptError("x"), False),
    ],
)
def test_what_counts_as_a_full_disk(error, full):
    assert is_disk_full(error) is full


def test_a_dropped_store_keeps_its_file_until_the_drop_is_durable(tmp_path):
    """A power cut could undo the drop. The store would then need its file: the journal may not have all its events."""
    made = engine(tmp_path / "db")
    made.replay(LOG[:3])
    assert made.make_durable().durable_index == 3
    pin = apsw.Connection(str(tmp_path / "db" / "catalog.db"), flags=apsw.SQLITE_OPEN_READONLY)
    pin.execute("BEGIN")
    list(pin.execute("SELECT * FROM store"))
    made.replay(LOG[3:5])
    assert made.make_durable().durable_index == 3, "the journal may be compacted only up to here"
    assert (tmp_path / "db" / "b-1.db").exists()
    pin.execute("ROLLBACK")
    pin.close()
    assert made.make_durable().durable_index == 5
    assert made.catalog.durable_index == 5
    assert not list((tmp_path / "db").glob("b-1.db*"))
    made.close()


def test_the_files_of_a_dropped_store_are_removed_while_a_reader_is_open(tmp_path, monkeypatch):
    """SQLite removes the -wal and -shm files when the reader closes, possibly just before the engine tries to."""
    made = engine(tmp_path / "db")
    made.replay(LOG[:3])
    made.commit()
    reader = apsw.Connection(str(tmp_path / "db" / "b-1.db"), flags=apsw.SQLITE_OPEN_READONLY)
    reader.execute("SELECT count(*) FROM event").fetchall()
    made.replay(LOG[3:4])
    unlink = made._files.unlink

    def ends_first(path):
        reader.close()
        if path.name.endswith(("-wal", "-shm")):
            path.unlink(missing_ok=True)
        unlink(path)

    monkeypatch.setattr(made._files, "unlink", ends_first)
    made.make_durable()
    assert not list((tmp_path / "db").glob("b-1.db*"))
    made.close()


def test_a_drop_that_is_rolled_back_removes_nothing(tmp_path):
    made = engine(tmp_path / "db")
    made.replay(LOG[:3])
    made.commit()
    made.replay(LOG[3:4])
    made.rollback()
    made.commit()
    assert stream_versions(made) == {"a": [("s", 2)], "b": [("s", 0)]}
    assert (tmp_path / "db" / "b-1.db").exists()
    made.close()


def test_a_rollback_of_a_recreated_store_restores_the_previous_store(tmp_path):
    made = engine(tmp_path / "db")
    made.replay(LOG[:3])
    made.commit()
    made.replay([record(4, DropStore("b")), record(5, CreateStore("b")), record(6, append("b", "u"))])
    made.rollback()
    assert stream_versions(made) == {"a": [("s", 2)], "b": [("s", 0)]}
    assert made.stores["b"].db.path == made.path_of("b")
    made.replay(LOG[3:])
    assert stream_versions(made) == ALL_STREAMS
    made.close()


def test_a_gap_in_the_replayed_entries_is_refused(tmp_path):
    made = engine(tmp_path / "db")
    with pytest.raises(StorageError, match="lacks entry 3"):
        made.replay([*LOG[:2], *LOG[3:]])
    made.close()


# --------------------------------------------------------------------------------- feature levels


def level(index, number):
    configuration = Configuration(feature_level=number)
    return Record(Kind.CONFIGURATION, index, 1, msgspec.msgpack.encode(configuration), 0, 0, 0, 0)


def own(stream, *ids):
    return Append("a", [Write(stream, ANY_VERSION, [ProposedEvent(i, True, "e", b"1") for i in ids])])


LEVELS = [
    record(1, CreateStore("a")),
    record(2, own("s", "one"), DeleteStream("a", "s", ANY_VERSION, False)),
    record(3, own("s", "one"), own("other", "x")),
    level(4, 2),
    record(5, own("s", "one"), own("other", "y")),
]


def schemas(made):
    return made.catalog.schema, made.stores["a"].db.schema


@pytest.mark.parametrize("committed", range(1, len(LEVELS) + 1))
def test_files_belong_to_the_level_in_force_and_are_refused_by_releases_that_do_not_know_it(
    tmp_path, committed
):
    """Replaying the log upgrades the schemas, however many entries were committed to SQLite before the restart."""
    made = engine(tmp_path / "db")
    made.replay(LEVELS[:committed])
    assert schemas(made) == SCHEMAS[2 if committed >= 4 else 1]
    made.commit()
    made.close()
    reopened = engine(tmp_path / "db")
    reopened.replay(LEVELS[committed:], 2 if committed >= 4 else 1)
    assert schemas(reopened) == SCHEMAS[2]
    first = SCHEMAS[1]
    for path, known in (
        (reopened.catalog.path, CATALOG_MIGRATIONS[: first.catalog]),
        (reopened.path_of("a"), STORE_MIGRATIONS[: first.store]),
    ):
        connection = apsw.Connection(str(path))
        with pytest.raises(StorageError, match="written by a later release"):
            migrate(connection, known, path.name)
        connection.close()
    reopened.close()


def test_a_store_that_was_not_marked_before_a_power_cut_is_marked_at_the_start(tmp_path):
    made = engine(tmp_path / "db")
    made.replay(LEVELS[:1])
    made.commit()
    made.catalog.migrate_durably(SCHEMAS[2].catalog)
    made.close()
    reopened = engine(tmp_path / "db")
    assert schemas(reopened) == SCHEMAS[2]
    reopened.close()


def test_a_raised_file_level_survives_a_power_cut_despite_an_open_reader(tmp_path):
    """Raising the databases' feature level is durable even while a long read blocks SQLite's WAL checkpoint."""
    live = tmp_path / "live"
    live.mkdir()
    disk = PowerCutDisk(live)
    made = Engine(
        live, structs.replace(SETTINGS, vfs=disk.vfs_name), IDENTITY, lambda _name: live, disk.files
    )
    made.replay(LEVELS[:3])
    made.make_durable()
    reader = open_connection(made.catalog.path, cache_bytes=1 << 16, vfs=disk.vfs_name, read_only=True)
    reader.execute("BEGIN")
    reader.execute("SELECT * FROM meta").fetchall()
    made.raise_file_level(2)
    cut = len(disk.log.entries)
    reader.close()
    made.close()
    disk.close()
    for seed in range(8):
        image = build_image(disk.log, tmp_path / "image", cut, seed)
        catalog = apsw.Connection(str(image.path / "catalog.db"))
        assert catalog.pragma("user_version") == SCHEMAS[2].catalog
        catalog.close()


def test_an_entry_batched_with_a_level_confirmation_finds_the_tables_of_its_level(tmp_path):
    made = engine(tmp_path / "db")
    made.replay(LEVELS[:3])
    store = made.stores["a"]
    seen = []

    def apply(changes, _state, _index):
        seen.append((made.file_level, len(changes)))
        return 0

    store.apply = apply
    row = RowsAppended([], [], [], 0)
    made.apply(
        [
            ApplyEntry(4, 1, [StoreChanges("a", [row], store.state)], [], 1),
            ApplyEntry(5, 1, [], [], 1, msgspec.msgpack.encode(Configuration(feature_level=2))),
            ApplyEntry(6, 1, [StoreChanges("a", [row, row], store.state)], [], 1),
        ]
    )
    assert seen == [(1, 1), (2, 2)]
    assert made.applied_index == 6
    made.close()


def test_entries_are_replayed_by_the_rules_of_their_own_level(tmp_path, monkeypatch):
    seen = []

    def decided(state, view, command, clock_us, reading_us, *, level):
        seen.append(level)
        return decide(state, view, command, clock_us, reading_us, level=level)

    monkeypatch.setattr("shoal.storage.engine.engine.decide", decided)
    made = engine(tmp_path / "db")
    made.replay(LEVELS)
    assert seen == [1, 1, 1, 1, 2, 2]
    made.close()
