"""Reading journal entries for a lagging member: each batch is read once and reflects the current log."""

from __future__ import annotations

import pytest

from shoal.consensus import log_io
from shoal.consensus.log_io import IDLE_TICKS_MAX, LogReader
from shoal.raft.log import Kind
from tests.support.fixtures.nodes import journal_in


class Log:
    """A journal that counts how often a new read is started."""

    def __init__(self, journal):
        self.journal = journal
        self.reads = 0

    def read(self, after):
        self.reads += 1
        return self.journal.read(after)


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(log_io, "FETCH_BYTES", 100)
    journal = journal_in(tmp_path / "j")
    journal.append_records([(Kind.NORMAL, index, 1, b"%30d" % index) for index in range(1, 31)])
    yield Log(journal)
    journal.close()


def indexes(entries):
    return [entry.index for entry in entries]


def test_consecutive_batches_share_one_journal_read(log):
    reader = LogReader(log)
    found = []
    while part := reader.read(len(found) + 1):
        assert len(part) <= 3
        found += part
    assert indexes(found) == list(range(1, 31))
    assert log.reads == 2  # One read fetched all 30 entries, and a second read found no more.


def test_a_batch_at_another_index_is_read_from_that_index(log):
    reader = LogReader(log)
    assert indexes(reader.read(1)) == [1, 2, 3]
    assert indexes(reader.read(20)) == [20, 21, 22]
    assert indexes(reader.read(1)) == [1, 2, 3]
    assert indexes(reader.read(1)) == [1, 2, 3]


def test_entries_appended_after_the_read_began_are_found(log):
    reader = LogReader(log)
    assert indexes(reader.read(28)) == [28, 29, 30]
    log.journal.append_records([(Kind.NORMAL, 31, 1, b"x")])
    assert indexes(reader.read(31)) == [31]


def test_a_read_beyond_the_last_entry_is_empty(log):
    assert LogReader(log).read(31) == []


def test_an_entry_larger_than_a_batch_is_returned_alone(log):
    log.journal.append_records([(Kind.NORMAL, index, 1, b"x" * 500) for index in (31, 32)])
    reader = LogReader(log)
    assert [indexes(reader.read(index)) for index in (31, 32)] == [[31], [32]]


def test_an_idle_read_is_released(log):
    reader = LogReader(log)
    reader.read(1)
    for _ in range(IDLE_TICKS_MAX):
        reader.release_if_idle()
    assert indexes(reader.read(4)) == [4, 5, 6]
    assert log.reads == 1
    for _ in range(IDLE_TICKS_MAX + 1):
        reader.release_if_idle()
    assert reader._remainder is None
    assert indexes(reader.read(7)) == [7, 8, 9]
    assert log.reads == 2


def test_a_read_survives_a_disk_that_stalls_for_longer_than_the_idle_time(log):
    def stalling(after):
        for record in log.journal.read(after):
            for _ in range(IDLE_TICKS_MAX + 1):
                reader.release_if_idle()
            yield record

    log.read = stalling
    reader = LogReader(log)
    assert [indexes(reader.read(index)) for index in (1, 4)] == [[1, 2, 3], [4, 5, 6]]


def test_a_segment_dropped_during_a_read_gives_an_empty_batch(tmp_path, monkeypatch):
    """If the journal is compacted between two reads, a read of the dropped entries returns nothing.

    The follower that needed those entries then has to get a Raft snapshot.
    """
    monkeypatch.setattr(log_io, "FETCH_BYTES", 100)
    journal = journal_in(tmp_path / "j", segment_bytes=8192)
    for index in range(1, 31):
        journal.append_records([(Kind.NORMAL, index, 1, bytes(1000))])
    reader = LogReader(journal)
    assert indexes(reader.read(1)) == [1]
    journal.drop_through(20)
    assert journal.first_index > 5
    gone = [reader.read(index) for index in range(2, journal.first_index)]
    assert [] in gone
    assert indexes(reader.read(journal.first_index)) == [journal.first_index]
    journal.close()
