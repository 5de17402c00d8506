"""The receiver of a copy checks each event once, and still refuses all that a whole verification would."""

from __future__ import annotations

from contextlib import closing

import apsw
import pytest

from shoal.errors import TransferRefused
from shoal.storage.tables import event_chains, verify_store
from shoal.storage.tables.event_chains import Chains
from shoal.storage.tables.verify_store import StoreVerifier, Verification
from shoal.storage.transfer.incoming_database import IncomingStore
from tests.support.fixtures.transfers import RECEIVER, StorageNode, append, chunks, copy, feed, fill


@pytest.fixture
def source(tmp_path):
    with closing(StorageNode(tmp_path / "source")) as node:
        fill(node)
        node.engine.commit()
        yield node


@pytest.fixture
def target(tmp_path):
    with closing(StorageNode(tmp_path / "target", RECEIVER)) as node:
        yield node


@pytest.mark.parametrize("followed", [1, 1_000])
def test_each_side_hashes_an_event_once_and_scans_no_index(source, target, monkeypatch, followed):
    hashed = []
    link = event_chains.link
    for module in (event_chains, verify_store):
        monkeypatch.setattr(module, "link", lambda *a: hashed.append(a[1][:2]) or link(*a))
    monkeypatch.setattr(event_chains, "FOLLOWED_STREAMS", followed)
    monkeypatch.setattr(verify_store, "SLICE_ROWS", 2)
    monkeypatch.setattr(verify_store.IndexScans, "summing", pytest.fail)
    for stream in ("s0", "s3", "s0"):
        source.apply(append("main", stream))
    events = sum(len(tables.get("event", ())) for tables in source.rows().values())
    copy(source, target)
    assert len(hashed) == 2 * len({*hashed}) == 2 * events


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE event SET data = x'32' WHERE position = 1",
        "UPDATE event SET version = 'one' WHERE position = 2",
        "UPDATE event SET chain = 5 WHERE position = 2",
        "DELETE FROM event WHERE position = 1",
        "DELETE FROM event WHERE position = (SELECT max(position) FROM event)",
        "DELETE FROM event WHERE stream = 1; DELETE FROM stream WHERE id = 1",
        "UPDATE type SET name = 'other' WHERE id = 1",
        "UPDATE stream SET version = 0",
        "UPDATE meta SET value = 5 WHERE key = 'epoch_us'",
    ],
)
def test_a_received_file_gives_the_problems_of_a_whole_verification(source, damage):
    source.apply(append("own", "second", 2))
    source.engine.commit()
    connection = source.engine.stores["own"].db.connection
    with closing(apsw.Connection(":memory:")) as file:
        with file.backup("main", connection, "main") as backup:
            backup.step()
        file.execute(damage)
        file.execute("DELETE FROM tagged WHERE position NOT IN (SELECT position FROM event)")
        file.execute("UPDATE type SET events = (SELECT count(*) FROM event WHERE type = type.id)")
        file.execute("UPDATE tag SET events = (SELECT count(*) FROM tagged WHERE tag = tag.id)")
        whole = Verification()
        received = Verification()
        StoreVerifier(file, "own", whole).verify(structure=False)
        StoreVerifier(file, "own", received).verify_received()
    assert received == whole
    assert whole.problems


def test_the_indexes_of_a_file_from_an_earlier_attempt_are_checked(source, target, monkeypatch):
    derive = IncomingStore.derive

    def with_damaged_index(store):
        derive(store)
        store.connection.execute("DELETE FROM tagged WHERE position = 1")

    importer = target.importer()
    feed(importer, [*chunks(source)][:2])
    cursor = importer.cursor
    importer.close()
    monkeypatch.setattr(IncomingStore, "derive", with_damaged_index)
    with closing(target.importer()) as importer:
        feed(importer, chunks(source, cursor))
        with pytest.raises(TransferRefused, match="the tag index does not agree"):
            importer.verify()


def test_a_copy_begins_in_the_middle_of_streams_without_doubt(source):
    connection = source.engine.stores["main"].db.connection
    rows = connection.execute("SELECT * FROM event").fetchall()
    assert [Chains(connection).unproven(rows[first:]) for first in range(len(rows))] == [[]] * len(rows)
