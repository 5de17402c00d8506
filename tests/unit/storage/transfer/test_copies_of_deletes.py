"""A copy for another board of streams that are deleted while it is made."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from msgspec import structs

from shoal.model.machine.commands import AppendExtended, DeleteStream
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.types import ANY_VERSION
from tests.support.fixtures.transfers import MEMBERS, RECEIVER, Board, append, chunks, feed, fill


def test_events_that_were_sent_before_they_were_deleted_leave_their_ids_or_come_anew(tmp_path: Path) -> None:
    """Those of `s1` are of two lives, of which the first ended at feature level 1; two of `s0` are stored anew."""
    with closing(Board(tmp_path / "source")) as source:
        fill(source)
        source.configure(structs.replace(MEMBERS, feature_level=LATEST_LEVEL))
        last = append("main", "s0", 2, own=True)
        source.apply(last)
        source.engine.commit()

        def between() -> None:
            source.apply(*(DeleteStream("main", name, ANY_VERSION, hard=False) for name in ("s0", "s1")))
            source.apply(AppendExtended("main", last.writes, None, [4]))

        with closing(Board(tmp_path / "target", RECEIVER)) as target:
            importer = target.importer()
            feed(importer, chunks(source, between=between))
            target.close_databases()
            importer.finish(target.journal)  # it verifies every row
        with closing(Board(tmp_path / "target", RECEIVER)) as again:
            assert again.rows() == source.rows()
            assert len(again.rows()["main"]["deleted_id"]) == 3 + 6
