"""The beginning of a stream is removed: what the file keeps of it, in copies and after a replay too."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from shoal.model.machine.commands import CutStream, Parked, Settle
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.storage.engine import store_db
from shoal.storage.queries.queries import removable
from shoal.storage.tables.verify_store import StoreVerifier, Verification
from tests.support.fixtures.transfers import MEMBERS, RECEIVER, Board, append, chunks, copy, feed, fill


def board(path: Path) -> Board:
    """A store at the latest level, with a stream `long` of 20 events."""
    made = Board(path)
    fill(made)
    made.configure(msgspec.structs.replace(MEMBERS, feature_level=LATEST_LEVEL))
    made.apply(append("main", "long", 20, own=True))
    return made


def cut(made: Board, before_version: int, stream_id: str = "long") -> CutStream:
    """The command that a leader would propose."""
    connection = made.engine.stores["main"].connection
    found = removable(connection, stream_id, 0, before_version - 1)
    return CutStream("main", stream_id, before_version, found.removed)


def problems(made: Board) -> list[str]:
    """What a verification finds."""
    made.engine.commit()
    found = Verification()
    StoreVerifier(made.engine.stores["main"].db.connection, "main", found, lambda: None).verify(
        structure=True
    )
    return [problem.what for problem in found.problems]


@pytest.mark.parametrize("step", [3, 2_000])
def test_rows_go_in_steps_and_every_step_verifies(
    tmp_path: Path, step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_db, "RECLAIM_ROWS", step)
    with closing(board(tmp_path / "one")) as made:
        store = made.engine.stores["main"]
        made.apply(cut(made, 12))
        left = []
        while store.reclaiming:
            assert problems(made) == []
            left.append(
                store.connection.execute("SELECT count(*) FROM event WHERE position > 30").fetchone()[0]
            )
        assert problems(made) == []
        assert left == sorted(left, reverse=True)
        stream = "SELECT id FROM stream WHERE name = 'long'"
        versions = f"SELECT min(version), max(version), count(*) FROM event WHERE stream = ({stream})"
        assert store.connection.execute(versions).fetchone() == (12, 19, 8)
        made.apply(append("main", "long", 2))
        made.apply(cut(made, 15))
        assert problems(made) == []


def test_a_changed_mark_of_what_was_removed_is_found(tmp_path: Path) -> None:
    with closing(board(tmp_path / "one")) as made:
        made.apply(cut(made, 12))
        assert problems(made) == []
        made.engine.stores["main"].connection.execute("UPDATE removed SET position = 1 WHERE kind = 'type'")
        assert set(problems(made)) == {"the last removed position is not what was stored"}


def test_a_replay_comes_to_the_same_rows(tmp_path: Path) -> None:
    with closing(board(tmp_path / "one")) as made:
        made.engine.commit()
        head = made.engine.stores["main"].state.position
        made.apply(cut(made, 5), append("main", "long", 3))
        made.apply(cut(made, 9))
        made.engine.rollback()
        assert made.engine.stores["main"].state.position == head
        made.catch_up()
        again = made.rows()
    with closing(Board(tmp_path / "one")) as opened:
        assert opened.rows() == again
        assert problems(opened) == []


def test_a_copy_holds_the_same_also_of_events_that_were_sent_before(tmp_path: Path) -> None:
    with closing(board(tmp_path / "source")) as source:
        source.apply(cut(source, 5))
        source.engine.commit()
        with closing(Board(tmp_path / "target", RECEIVER)) as target:
            importer = target.importer()
            feed(importer, chunks(source, between=lambda: source.apply(cut(source, 12))))
            target.close_databases()
            importer.finish(target.journal)  # it verifies every row
        with closing(Board(tmp_path / "target", RECEIVER)) as again:
            assert again.rows() == source.rows()
            assert len(again.rows()["main"]["deleted_id"]) == 12
        with closing(Board(tmp_path / "other", msgspec.structs.replace(RECEIVER, node_id="other"))) as other:
            copy(source, other)


def test_what_was_parked_of_removed_events_goes_with_them(tmp_path: Path) -> None:
    with closing(board(tmp_path / "one")) as made:
        store = made.engine.stores["main"]
        first = store.state.position - 19
        life = store.subscription("mail").life
        parked = [Parked(first + 1, "long", "why", 1), Parked(first + 15, "long", "why", 1)]
        before = store.parked_counts["mail"]
        made.apply(Settle("main", "mail", life, 2, [], parked))
        assert store.parked_counts["mail"] == before + 2
        made.apply(cut(made, 12))
        assert store.parked_counts["mail"] == before + 1
        assert problems(made) == []
