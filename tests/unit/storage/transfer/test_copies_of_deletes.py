"""Tests for copying the databases to another node while streams are being deleted."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from msgspec import structs

from shoal.model.machine.commands import AppendExtended, DeleteStream
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.types import ANY_VERSION
from tests.support.fixtures.transfers import MEMBERS, RECEIVER, StorageNode, append, chunks, feed, fill


def test_events_deleted_after_they_were_sent_leave_their_ids_or_are_sent_again(tmp_path: Path) -> None:
    """A database transfer stays correct if streams are deleted after their events were sent.

    Streams `s0` and `s1` are deleted during the transfer, and then two events of `s0` are appended again. `s1` was also
    deleted once before the transfer, at feature level 1.
    """
    with closing(StorageNode(tmp_path / "source")) as source:
        fill(source)
        source.configure(structs.replace(MEMBERS, feature_level=LATEST_LEVEL))
        last = append("main", "s0", 2, own=True)
        source.apply(last)
        source.engine.commit()

        def between() -> None:
            source.apply(*(DeleteStream("main", name, ANY_VERSION, hard=False) for name in ("s0", "s1")))
            source.apply(AppendExtended("main", last.writes, None, [4]))

        with closing(StorageNode(tmp_path / "target", RECEIVER)) as target:
            importer = target.importer()
            feed(importer, chunks(source, between=between))
            target.close_databases()
            importer.finish(target.journal)  # This verifies every row.
        with closing(StorageNode(tmp_path / "target", RECEIVER)) as again:
            assert again.rows() == source.rows()
            assert len(again.rows()["main"]["deleted_id"]) == 3 + 6
