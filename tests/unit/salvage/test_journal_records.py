"""The reader of damaged journals."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from shoal.raft.log import Configuration
from shoal.salvage.journal_records import JournalRecords, read_journal
from shoal.storage.journal.segment import HEADER_BYTES, RECORD_OVERHEAD, scan
from tests.support.damage.harm import BLOCK, KINDS, Harm
from tests.support.damage.past import image_of, write_image
from tests.support.fixtures.nodes import IDENTITY, entries, entry, journal_in, segments
from tests.support.simulation.seeds import FIRST_SEED, in_soak

LAST = 150


def payload(index: int) -> bytes:
    return b"SREC" + Random(index).randbytes(1_000)


@pytest.fixture
def paths(tmp_path: Path) -> list[Path]:
    """The three segments of a journal in `tmp_path`."""
    with closing(journal_in(tmp_path)) as journal:
        for index in range(1, LAST + 1):
            journal.append_records([entry(index, payload(index))])
    assert len(segments(tmp_path)) == 3
    return segments(tmp_path)


def overwrite(path: Path, at: int, new: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        file.write(new)


def indexes(found: JournalRecords) -> list[int]:
    records = list(found.entries())
    assert all(record.payload == payload(record.index) for record in records)
    return [record.index for record in records]


@pytest.mark.usefixtures("paths")
def test_an_intact_journal_is_read_whole(tmp_path: Path) -> None:
    found = read_journal(tmp_path)
    assert indexes(found) == [*range(1, LAST + 1)]
    assert [record.index for record in found.entries(LAST - 2)] == [LAST - 1, LAST]
    assert (found.problems, found.missing, found.end_may_be_lost) == ([], [], False)
    assert found.head is not None
    assert found.head.identity == IDENTITY


@pytest.mark.usefixtures("paths")
def test_replaced_entries_are_left_out_as_the_node_leaves_them_out(tmp_path: Path) -> None:
    with closing(journal_in(tmp_path)) as journal:
        journal.append_records([entry(40, b"new", term=2), entry(41, b"newer", term=2)])
        expected = entries(journal)
    found = read_journal(tmp_path)
    assert [(record.index, record.payload) for record in found.entries()] == expected
    assert (found.last_index, found.missing) == (41, [])


def test_segments_from_before_a_raft_snapshot_are_left_out(tmp_path: Path, paths: list[Path]) -> None:
    before = {path.name: path.read_bytes() for path in paths}
    with closing(journal_in(tmp_path)) as journal:
        journal.reset_to(900, 3, Configuration(), 1)
        journal.append_records([entry(901, payload(901), term=3)])
    write_image(before, tmp_path)  # as if the power had failed before they were removed
    found = read_journal(tmp_path)
    assert (indexes(found), found.first_index, found.missing) == ([901], 901, [])


def test_a_damaged_record_costs_one_entry(tmp_path: Path, paths: list[Path]) -> None:
    overwrite(paths[0], HEADER_BYTES + 1_500, b"damage")
    found = read_journal(tmp_path)
    assert (found.missing, found.end_may_be_lost, len(indexes(found))) == ([range(2, 3)], False, LAST - 1)


@pytest.mark.parametrize(("at", "length"), [(0, HEADER_BYTES), (30, 1), (17, 1)])
def test_a_damaged_header_costs_no_entry(tmp_path: Path, paths: list[Path], at: int, length: int) -> None:
    for path in paths:
        overwrite(path, at, b"\xee" * length)
    found = read_journal(tmp_path)
    assert (len(indexes(found)), found.head, found.end_may_be_lost) == (LAST, None, False)
    assert len(found.problems) == 3


def test_the_entries_of_a_missing_segment_are_listed(tmp_path: Path, paths: list[Path]) -> None:
    records = scan(paths[1].read_bytes(), last=False).records
    paths[1].unlink()
    assert read_journal(tmp_path).missing == [range(records[0].index, records[-1].index + 1)]


@pytest.mark.parametrize("how", ["changed", "cut", "wiped", "unreadable", "gone"])
def test_a_damaged_end_may_be_lost(tmp_path: Path, paths: list[Path], how: str) -> None:
    content = paths[-1].read_bytes()
    last, harm = scan(content, last=True).records[-1], Harm({})
    if how == "changed":
        overwrite(paths[-1], last.end - 20, b"damage")
    elif how == "cut":
        paths[-1].write_bytes(content[: last.offset])
    elif how == "wiped":
        overwrite(paths[-1], HEADER_BYTES, bytes(len(content) - HEADER_BYTES))
    elif how == "unreadable":
        harm.unreadable[paths[-1].name] = {last.end // BLOCK}
    found = read_journal(tmp_path / "gone" if how == "gone" else tmp_path, opener=harm.open)
    assert found.end_may_be_lost
    assert found.last_index < LAST


def test_random_damage_costs_only_the_entries_that_it_hit(tmp_path: Path, paths: list[Path]) -> None:
    files = image_of(tmp_path)
    scans = {path.name: scan(files[path.name], last=True).records for path in paths}
    for seed in range(FIRST_SEED, FIRST_SEED + in_soak(1_000, otherwise=40)):
        random, harm = Random(seed), Harm(dict(files))
        for _ in range(random.choice((1, 2, 6))):
            harm.strike(random, random.choice(KINDS), random.choice(paths).name, random.randrange(16), [])
        write_image(harm.files, tmp_path)
        found = read_journal(tmp_path, opener=harm.open)
        read = set(indexes(found))
        for name, records in scans.items():
            now, was, salt_end = harm.files[name], files[name], HEADER_BYTES + RECORD_OVERHEAD
            salted = (
                now[:HEADER_BYTES] == was[:HEADER_BYTES]
                or now[HEADER_BYTES:salt_end] == was[HEADER_BYTES:salt_end]
            )
            spared = {
                each.index for each in records if now[each.offset : each.end] == was[each.offset : each.end]
            }
            assert spared <= read or not salted, (seed, harm.done)
        listed = {index for gap in found.missing for index in gap}
        assert listed == set(range(found.first_index, found.last_index + 1)) - read, (seed, harm.done)
        assert found.last_index == LAST or found.end_may_be_lost, (seed, harm.done)
        assert found.problems or len(read) == LAST or found.end_may_be_lost, (seed, harm.done)
