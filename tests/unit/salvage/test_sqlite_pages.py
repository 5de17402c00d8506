"""The reader of damaged SQLite files, compared with SQLite itself."""

from __future__ import annotations

import shutil
import tracemalloc
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from shoal.salvage.sources import BytesSource, open_source
from shoal.salvage.sqlite_pages import Found, Gap, Origin, SqliteFile, open_database
from shoal.storage.tables.schema import STORE_MIGRATIONS
from tests.support.damage.harm import KINDS, FailingSource, Harm
from tests.support.damage.oracle import PAGE, State, state_of
from tests.support.simulation.seeds import FIRST_SEED, in_soak

NUMBERS = (0, 1, -1, 127, -129, 2**23, -(2**23), 2**31, 2**47 - 1, -(2**47), 2**63 - 1, -(2**63))
FRAME = 24 + PAGE


def create(path: Path, *, page_bytes: int = PAGE, auto_vacuum: int = 2, schema: int = 99) -> apsw.Connection:
    db = apsw.Connection(str(path))
    db.execute(f"PRAGMA page_size={page_bytes}; PRAGMA auto_vacuum={auto_vacuum}").fetchall()
    db.execute("PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF; PRAGMA wal_autocheckpoint=0").fetchall()
    migrate(db, 0, schema)
    return db


def migrate(db: apsw.Connection, done: int, through: int = 99) -> None:
    for number, script in enumerate(STORE_MIGRATIONS[done:through], start=done + 1):
        db.execute(f"{script}; PRAGMA user_version={number}")


def fill(db: apsw.Connection, positions: range) -> None:
    """Commit rows with every size of integer, and with keys and values that need overflow pages."""
    random = Random(positions.start)
    with db:
        for at in positions:
            data = random.randbytes(random.choice([0, 30, 30, 30, 30, 200] * 5 + [4_000, 9_000]))
            event_id = random.choice((random.randbytes(16), f"é-{at}"))
            db.execute(
                "INSERT INTO event (position, stream, version, type, event_id, own_id, epoch_us, data, chain) "
                "VALUES (?,?,?,?,?,?,?,?,?)",
                (at, at % 7, at // 7, at % 3, event_id, at % 2, random.choice(NUMBERS), data, bytes(32)),
            )
            db.execute("INSERT INTO tagged VALUES (?,?)", (at % 5, at))
            if at % 10 == 0:
                name = "n" * random.choice((20, 20, 300, 1_500)) + str(at)
                db.execute("INSERT INTO snapshot VALUES (?,?,0,?,NULL,NULL,NULL,x'01')", (name, at, data))
                db.execute(f"INSERT INTO {random.choice(('type', 'tag'))} VALUES (?,?,1)", (at, name))
        db.execute("INSERT OR REPLACE INTO meta VALUES ('applied_index', ?), ('real', 0.5)", (positions[-1],))


@contextmanager
def reading(content: bytes, log: bytes = b"", errors: set[int] | None = None) -> Iterator[SqliteFile]:
    sources = {"db": FailingSource(BytesSource(content), errors or set()), "db-wal": BytesSource(log)}
    with open_database(
        Path("db"), STORE_MIGRATIONS, opener=lambda path: nullcontext(sources[path.name])
    ) as db:
        yield db


def rows(db: SqliteFile, tree: str) -> list[Any]:
    """Return the values of a tree that must have no damage."""
    items = list(db.walk(tree))
    assert [item for item in items if isinstance(item, Gap) or item.origin is not Origin.TREE] == []
    return [item.values for item in items if isinstance(item, Found)]


def changed(content: bytes, at: int, new: bytes) -> bytes:
    return content[:at] + new + content[at + len(new) :]


class Sample:
    """A file of 600 events, from which 100 were deleted, and its earlier states."""

    def __init__(self, path: Path, auto_vacuum: int = 2) -> None:
        self.earlier = []
        with closing(create(path, auto_vacuum=auto_vacuum)) as db:
            for start in range(1, 600, 150):
                fill(db, range(start, start + 150))
                db.wal_checkpoint()
                self.earlier.append({"db": path.read_bytes()})
            db.execute("DELETE FROM event WHERE position BETWEEN 201 AND 300")
        self.content = path.read_bytes()
        self.state: State = state_of(self.content, b"")
        self.events = [row for row, _ in self.state.rows["event"]]
        self.leaf = self.state.blocks["event", "leaf"][2] * PAGE
        self.root = self.state.blocks["event", "internal"][0] * PAGE


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Sample:
    return Sample(tmp_path_factory.mktemp("sample") / "db")


@pytest.mark.sampled
@pytest.mark.parametrize(("page_bytes", "auto_vacuum"), [(512, 2), (4096, 0), (4096, 2), (65536, 2)])
def test_an_intact_file_has_the_rows_that_sqlite_reads(
    tmp_path: Path, page_bytes: int, auto_vacuum: int
) -> None:
    with closing(create(tmp_path / "db", page_bytes=page_bytes, auto_vacuum=auto_vacuum)) as db:
        fill(db, range(-50, 300))
        db.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        fill(db, range(2**40, 2**40 + 300))
        db.execute(
            "DELETE FROM event WHERE position BETWEEN 9 AND 200; PRAGMA incremental_vacuum(9)"
        ).fetchall()
        with open_database(tmp_path / "db", STORE_MIGRATIONS) as found:
            assert (found.problems, found.schema) == ([], len(STORE_MIGRATIONS))
            for table in ("event", "tagged", "snapshot", "type", "tag", "meta", "deletion"):
                assert rows(found, table) == db.execute(f"SELECT * FROM {table} NOT INDEXED").fetchall()
            ids = db.execute("SELECT event_id, stream, position FROM event ORDER BY 1, 2").fetchall()
            assert rows(found, "event_by_id") == ids
            assert {stray.origin for stray in found.strays()} <= {Origin.FREE}


@pytest.mark.sampled
@pytest.mark.parametrize("way", ["new", "compacted", "older", "migrated", "first release"])
def test_the_tables_are_found_without_the_header_and_the_schema(tmp_path: Path, way: str) -> None:
    first = 99 if way in ("new", "compacted") else 2
    with closing(create(tmp_path / "db", auto_vacuum=0 if way == "first release" else 2, schema=first)) as db:
        fill(db, range(1, 200))
        if way in ("compacted", "migrated"):
            db.execute("VACUUM")
        if way in ("migrated", "first release"):
            migrate(db, 2)
        schema = db.execute("SELECT pageno FROM dbstat WHERE name='sqlite_schema'").fetchall()
    content = (tmp_path / "db").read_bytes()
    with reading(content) as intact:
        expected = {table: rows(intact, table) for table in ("event", "type", "tag", "snapshot", "meta")}
    for (page,) in schema:
        content = changed(content, (page - 1) * PAGE, bytes(PAGE))
    with reading(content) as db:
        assert (db.problems, db.schema) == (["the file's header is destroyed"], None)
        assert {table: rows(db, table) for table in expected} == expected
        assert ("deletion" in db.trees) == (way != "older")
        if way == "first release":  # whose later tables can begin anywhere
            assert [type(item) for item in db.walk("deletion")] == [Gap]


@pytest.mark.slow
def test_no_changed_bit_of_the_header_or_of_a_root_number_costs_a_row(sample: Sample) -> None:
    root_number = sample.content.index(b"tableeventevent") + len(b"tableeventevent")
    for at in [*range(16, 21), 31, 35, 52, 55, 59, 63, 100, 104, root_number - 1, root_number]:
        with reading(changed(sample.content, at, bytes([sample.content[at] ^ 1 << at % 8]))) as db:
            assert rows(db, "event") == sample.events


def test_a_zeroed_leaf_is_a_gap_between_its_neighbours(sample: Sample) -> None:
    hit = [row[0] for row, extents in sample.state.rows["event"] if 0 <= extents[0][0] - sample.leaf < PAGE]
    for content, errors in (
        (changed(sample.content, sample.leaf, bytes(PAGE)), set()),
        (sample.content, {sample.leaf // PAGE}),
    ):
        with reading(content, errors=errors) as db:
            items = list(db.walk("event"))
        assert [item.values for item in items if isinstance(item, Found)] == [
            row for row in sample.events if row[0] not in hit
        ]
        assert {(gap.after, gap.before) for gap in items if isinstance(gap, Gap)} == {
            ((hit[0] - 1,), (hit[-1],))
        }


def test_leaves_below_a_zeroed_root_are_orphans_and_deleted_rows_are_not(sample: Sample) -> None:
    with reading(changed(sample.content, sample.root, bytes(PAGE))) as db:
        assert [type(item) for item in db.walk("event")] == [Gap]
        strays = [each for each in db.strays() if each.trees == ("event",)]
    assert sorted(each.values for each in strays if each.origin is Origin.ORPHAN) == sample.events
    assert any(each.origin is Origin.FREE and 200 < each.values[0] <= 300 for each in strays)


@pytest.mark.parametrize("bit", [2, 3])
def test_an_orphan_leaf_is_found_despite_a_flipped_bit_of_its_type(sample: Sample, bit: int) -> None:
    content = changed(sample.content, sample.leaf, bytes([sample.content[sample.leaf] ^ 1 << bit]))
    with reading(changed(content, sample.root, bytes(PAGE))) as db:
        strays = [each for each in db.strays() if each.trees == ("event",)]
    assert sorted(each.values for each in strays if each.origin is Origin.ORPHAN) == sample.events


def test_the_pointer_map_tells_tables_of_the_same_shape_apart(sample: Sample) -> None:
    with reading(
        changed(sample.content, sample.state.blocks["tag", "internal"][0] * PAGE, bytes(PAGE))
    ) as db:
        orphans = [each for each in db.strays() if each.origin is Origin.ORPHAN]
    assert {each.trees for each in orphans} == {("tag",)}


def test_rows_are_found_where_a_wrongly_guessed_layout_has_its_pointer_map(tmp_path: Path) -> None:
    content = Sample(tmp_path / "db", auto_vacuum=0).content
    # The schema is cut off, and the last roots lie one page later, as they would in a file with a pointer map.
    with reading(content[: 3 * PAGE] + content[2 * PAGE : 5 * PAGE]) as db:
        assert [type(item) for item in db.walk("meta")] == [Gap]
        assert ("real", 0.5) in {each.values for each in db.strays() if "meta" in each.trees}


def test_a_broken_overflow_chain_leaves_the_first_values_of_its_row(sample: Sample) -> None:
    row, extents = next((row, extents) for row, extents in sample.state.rows["event"] if len(extents) == 3)
    with reading(sample.content, errors={extents[1][0] // PAGE}) as db:
        assert [item.partial for item in db.walk("event") if isinstance(item, Gap)] == [row[:8]]


@pytest.mark.slow
def test_pages_that_lead_to_themselves_or_claim_gigabytes_cost_little(sample: Sample) -> None:
    content = changed(sample.content, sample.root + 8, (sample.root // PAGE + 1).to_bytes(4))
    for block in sample.state.blocks["event", "overflow"]:
        content = changed(content, block * PAGE, (block + 1).to_bytes(4))
    content = changed(content, sample.state.rows["event"][0][1][0][0], b"\xff" * 5)
    content = changed(content, 28, b"\xff" * 4 + (2).to_bytes(4) + b"\xff" * 4)
    tracemalloc.start()
    try:
        with reading(content) as db:
            assert any(isinstance(item, Gap) for item in list(db.walk("event")))
            assert sum(1 for _ in db.strays()) < 2_000
        assert tracemalloc.get_traced_memory()[1] < 4 * len(content) + 2**20
    finally:
        tracemalloc.stop()


def test_a_missing_file_has_only_gaps_but_a_wrong_path_is_an_error(tmp_path: Path) -> None:
    with open_database(tmp_path / "db", STORE_MIGRATIONS) as db:
        assert db.problems == ["the file is missing or empty"]
        assert [type(item) for item in db.walk("event")] == [Gap]
    (tmp_path / "file").touch()
    with pytest.raises(NotADirectoryError), open_source(tmp_path / "file" / "db"):
        pass


class TestWriteAheadLog:
    """The log has the commits of positions 1 to 50 and 51 to 100, and then frames of an open transaction."""

    @pytest.fixture(autouse=True)
    def files(self, tmp_path: Path) -> None:
        with closing(create(tmp_path / "db")) as db:
            db.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
            with db:
                fill(db, range(1, 51))
                db.execute("INSERT OR REPLACE INTO meta VALUES ('position', 50)")
            self.first_end = (tmp_path / "db-wal").stat().st_size
            with db:
                fill(db, range(51, 101))
                db.execute("INSERT OR REPLACE INTO meta VALUES ('position', 100)")
            self.second_end = (tmp_path / "db-wal").stat().st_size
            db.execute("BEGIN")
            fill(db, range(101, 151))
            db.cache_flush()
            shutil.copy(tmp_path / "db", tmp_path / "before")
            self.log = (tmp_path / "db-wal").read_bytes()
            db.execute("ROLLBACK")
        self.before, self.checkpointed = (tmp_path / "before").read_bytes(), (tmp_path / "db").read_bytes()

    def read(self, content: bytes, log: bytes) -> tuple[int, bool]:
        with reading(content, log) as db:
            return len(rows(db, "event")), db.hides_commits

    def test_only_committed_frames_count(self) -> None:
        assert len(self.log) > self.second_end
        assert self.read(self.before, self.log) == (100, False)
        assert self.read(self.before, changed(self.log, self.second_end + 99, b"damage")) == (100, False)

    def test_damage_that_hides_a_commit_is_reported(self) -> None:
        assert self.read(self.before, changed(self.log, self.first_end + 99, b"damage")) == (50, True)
        assert self.read(self.before, changed(self.log, self.second_end - 9, b"damage")) == (50, True)
        assert self.read(self.before, changed(self.log, 0, bytes(32))) == (0, True)

    def test_the_rest_of_a_checkpointed_log_does_not_hide_newer_pages(self) -> None:
        assert self.read(self.checkpointed, self.log[: self.first_end + FRAME]) == (100, False)
        assert self.read(self.checkpointed, changed(self.log, self.first_end + 99, b"damage"))[0] == 100

    def test_later_events_show_the_checkpoint_if_the_meta_table_is_outdated(self, tmp_path: Path) -> None:
        with closing(apsw.Connection(str(tmp_path / "db"))) as db:
            db.execute("UPDATE meta SET value = 10 WHERE key IN ('applied_index', 'position')")
        assert self.read((tmp_path / "db").read_bytes(), self.log[: self.first_end]) == (100, False)

    def test_positions_that_damage_has_raised_do_not_cost_the_log(self, tmp_path: Path) -> None:
        with closing(create(tmp_path / "raised")) as db:
            fill(db, range(1, 11))
            db.execute("UPDATE event SET position = position + 128 WHERE position IN (3, 7)")
        assert self.read((tmp_path / "raised").read_bytes(), self.log) == (100, False)


def test_the_last_rowids_are_found_without_reading_the_whole_table(sample: Sample) -> None:
    with reading(sample.content) as db:
        before = db.pages_read
        assert list(db.rowids_after("event", 597)) == [598, 599, 600]
        assert db.pages_read - before < len(sample.state.blocks["event", "leaf"]) / 2
        assert list(db.rowids_after("event", 198)) == [199, 200, *range(301, 601)]


def covers(gap: Gap, row: Any) -> bool:
    after, before = gap.after, gap.before
    return (after is None or after < row[: len(after)]) and (before is None or row[: len(before)] <= before)


@pytest.mark.slow
@pytest.mark.parametrize("auto_vacuum", [0, 2])
def test_random_damage_costs_only_the_rows_that_it_hit(tmp_path: Path, auto_vacuum: int) -> None:
    sample = Sample(tmp_path / "db", auto_vacuum)
    groups = [[0], [1], *sample.state.blocks.values()]
    for seed in range(FIRST_SEED, FIRST_SEED + in_soak(1_000, otherwise=8)):
        random, harm = Random(seed), Harm({"db": sample.content})
        for _ in range(random.choice((1, 1, 2, 6))):
            block = random.choice(random.choice([*groups, *[range(len(sample.content) // PAGE)] * 9]))
            harm.strike(random, random.choice(KINDS), "db", block, sample.earlier)
        content = harm.files["db"]
        with reading(content, errors=harm.unreadable["db"]) as db:
            walks = {tree: list(db.walk(tree)) for tree in sample.state.rows}
            strays = list(db.strays())
        for table, items in walks.items():
            found = {item.values for item in items if isinstance(item, Found)}
            keys = {row[:2] for row in found}
            found |= {each.values for each in strays if table in each.trees}
            gaps = [item for item in items if isinstance(item, Gap)]
            for row, extents in sample.state.rows[table]:
                if all(content[a:b] == sample.content[a:b] for a, b in extents):
                    assert row in found, (seed, harm.done, table)
                    said = row[:2] in keys or any(covers(gap, row) for gap in gaps)
                    assert said or harm.stale, (seed, harm.done, table)
