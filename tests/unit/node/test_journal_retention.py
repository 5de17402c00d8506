"""Journal retention drops the right segments, and never submits the same background job twice."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from shoal.node.journal_retention import SEGMENTS_KEPT, JournalRetention
from shoal.raft.log import Kind
from shoal.storage.engine.engine import Report
from tests.support.fixtures.nodes import journal_in


class ManualWorker:
    """A worker whose jobs run when the test decides."""

    def __init__(self):
        self.jobs = []

    def submit(self, job, done=None):
        self.jobs.append((job, done))

    def work(self):
        jobs, self.jobs = self.jobs, []
        for job, done in jobs:
            done(job())


class Harness:
    def __init__(self, journal):
        self.journal = journal
        self.consensus = SimpleNamespace(is_witness=False, replicated_index=0, durable_index=0)
        self.dropped = []
        self.consensus.dropped = self.dropped.append
        self.journal_worker, self.helper = ManualWorker(), ManualWorker()
        self.retention = JournalRetention(
            journal,
            SimpleNamespace(make_durable=lambda done: None),
            self.consensus,
            journal_worker=self.journal_worker,
            helper=self.helper,
            failed=pytest.fail,
            is_damaged=lambda: False,
        )

    def fill(self, segments):
        while self.journal.segment_count < segments:
            index = self.journal.last_index + 1
            self.journal.append_records([(Kind.NORMAL, index, 1, b"x" * 1_000)])

    def committed(self, index):
        self.retention.committed(Report(index, {}, index))
        self.journal_worker.work()


@pytest.fixture
def harness(tmp_path):
    journal = journal_in(tmp_path / "j")
    yield Harness(journal)
    journal.close()


def test_segments_that_every_member_holds_are_dropped(harness):
    harness.fill(4)
    harness.consensus.replicated_index = harness.journal.last_index
    harness.committed(harness.journal.last_index)
    assert harness.journal.segment_count == 1
    assert harness.dropped == [harness.journal.first_index]


def test_segments_that_the_databases_still_need_are_kept(harness):
    harness.fill(4)
    harness.consensus.replicated_index = harness.journal.last_index
    harness.committed(0)
    assert harness.journal.segment_count == 4


def test_a_limited_number_of_segments_is_kept_for_a_lagging_member(harness):
    """Only the oldest segments are dropped, so a member that lacks only recent entries needs no snapshot."""
    harness.fill(SEGMENTS_KEPT + 3)
    harness.committed(harness.journal.last_index)
    assert harness.journal.segment_count == SEGMENTS_KEPT


def test_a_witness_keeps_all_segments_that_a_member_lacks(harness):
    harness.fill(SEGMENTS_KEPT + 3)
    harness.consensus.is_witness = True
    harness.consensus.durable_index = harness.journal.last_index
    harness.retention.shorten()
    harness.journal_worker.work()
    assert harness.journal.segment_count == SEGMENTS_KEPT + 3


def test_a_job_in_flight_is_not_submitted_again(harness):
    """A witness tries to shorten its journal after every message, so duplicate jobs would pile up."""
    harness.fill(3)
    while not harness.journal.needs_spare():
        harness.journal.append_records([(Kind.NORMAL, harness.journal.last_index + 1, 1, b"x" * 1_000)])
    harness.consensus.is_witness = True
    harness.consensus.durable_index = harness.consensus.replicated_index = harness.journal.last_index
    for _ in range(100):
        harness.retention.shorten()
    assert (len(harness.journal_worker.jobs), len(harness.helper.jobs)) == (1, 1)
    harness.journal_worker.work()
    harness.helper.work()
    harness.retention.shorten()
    assert (len(harness.journal_worker.jobs), len(harness.helper.jobs)) == (0, 1)
