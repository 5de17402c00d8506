"""Tests for removing a stream's oldest events, including the effect on database copies and on journal replay."""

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
from tests.support.fixtures.transfers import MEMBERS, RECEIVER, StorageNode, append, chunks, copy, feed, fill


def filled_node(path: Path) -> StorageNode:
    """Returns a node with a store at the latest feature level and a stream `long` of 20 events."""
    node = StorageNode(path)
    fill(node)
    node.configure(msgspec.structs.replace(MEMBERS, feature_level=LATEST_LEVEL))
    node.apply(append("main", "long", 20, own=True))
    return node


def cut(node: StorageNode, before_version: int, stream_id: str = "long") -> CutStream:
    """Build the `CutStream` command that a leader would propose to remove the events before `before_version`."""
    connection = node.engine.stores["main"].connection
    found = removable(connection, stream_id, 0, before_version - 1)
    return CutStream("main", stream_id, before_version, found.removed)


def problems(node: StorageNode) -> list[str]:
    """Returns the problems that a verification finds."""
    node.engine.commit()
    found = Verification()
    StoreVerifier(node.engine.stores["main"].db.connection, "main", found, lambda: None).verify(
        structure=True
    )
    return [problem.what for problem in found.problems]


@pytest.mark.parametrize("step", [3, 2_000])
def test_rows_are_removed_in_steps_and_every_step_verifies(
    tmp_path: Path, step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store_db, "RECLAIM_ROWS", step)
    with closing(filled_node(tmp_path / "one")) as node:
        store = node.engine.stores["main"]
        node.apply(cut(node, 12))
        left = []
        while store.reclaiming:
            assert problems(node) == []
            left.append(
                store.connection.execute("SELECT count(*) FROM event WHERE position > 30").fetchone()[0]
            )
        assert problems(node) == []
        assert left == sorted(left, reverse=True)
        stream = "SELECT id FROM stream WHERE name = 'long'"
        versions = f"SELECT min(version), max(version), count(*) FROM event WHERE stream = ({stream})"
        assert store.connection.execute(versions).fetchone() == (12, 19, 8)
        node.apply(append("main", "long", 2))
        node.apply(cut(node, 15))
        assert problems(node) == []


def test_a_modified_last_removed_position_is_detected(tmp_path: Path) -> None:
    with closing(filled_node(tmp_path / "one")) as node:
        node.apply(cut(node, 12))
        assert problems(node) == []
        node.engine.stores["main"].connection.execute("UPDATE removed SET position = 1 WHERE kind = 'type'")
        assert set(problems(node)) == {"the last removed position is not what was stored"}


def test_a_replay_comes_to_the_same_rows(tmp_path: Path) -> None:
    with closing(filled_node(tmp_path / "one")) as node:
        node.engine.commit()
        head = node.engine.stores["main"].state.position
        node.apply(cut(node, 5), append("main", "long", 3))
        node.apply(cut(node, 9))
        node.engine.rollback()
        assert node.engine.stores["main"].state.position == head
        node.catch_up()
        again = node.rows()
    with closing(StorageNode(tmp_path / "one")) as opened:
        assert opened.rows() == again
        assert problems(opened) == []


@pytest.mark.slow
def test_a_copy_omits_events_that_were_removed_after_they_were_sent(tmp_path: Path) -> None:
    with closing(filled_node(tmp_path / "source")) as source:
        source.apply(cut(source, 5))
        source.engine.commit()
        with closing(StorageNode(tmp_path / "target", RECEIVER)) as target:
            importer = target.importer()
            feed(importer, chunks(source, between=lambda: source.apply(cut(source, 12))))
            target.close_databases()
            importer.finish(target.journal)  # This verifies every row.
        with closing(StorageNode(tmp_path / "target", RECEIVER)) as again:
            assert again.rows() == source.rows()
            assert len(again.rows()["main"]["deleted_id"]) == 12
        with closing(
            StorageNode(tmp_path / "other", msgspec.structs.replace(RECEIVER, node_id="other"))
        ) as other:
            copy(source, other)


def test_parked_events_are_removed_when_their_events_are_removed(tmp_path: Path) -> None:
    with closing(filled_node(tmp_path / "one")) as node:
        store = node.engine.stores["main"]
        first = store.state.position - 19
        generation = store.subscription("mail").generation
        parked = [Parked(first + 1, "long", "why", 1), Parked(first + 15, "long", "why", 1)]
        before = store.parked_counts["mail"].parked
        node.apply(Settle("main", "mail", generation, 2, [], parked))
        assert store.parked_counts["mail"].parked == before + 2
        node.apply(cut(node, 12))
        assert store.parked_counts["mail"].parked == before + 1
        assert problems(node) == []
