"""A round holds what the node has decided, and a restore decides it in the same way."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shoal.errors import EventDeleted
from shoal.model.backup_rounds import Cursor
from shoal.storage.backups.changes import changes_after
from shoal.storage.backups.round_file import decode_round
from shoal.storage.journal.tail import Tail
from shoal.types import ANY_VERSION, NewEvent
from tests.support.backup_directories import content_of, one_round
from tests.support.fixtures.nodes import events, everything, opened, small


async def test_a_round_ends_with_the_last_committed_entry(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        journal = node.jobs.backups.source._journal
        start = journal.last_index
        for _ in range(3):
            await node.store("main").streams.append("s", ANY_VERSION, events(1))
        found = await asyncio.to_thread(
            changes_after, Cursor("0" * 16, start), journal, Tail(journal), start + 1, str
        )
    assert [each.index for each in decode_round(found.content, "it").records] == [start + 1]
    assert not found.has_more


async def test_rounds_are_replayed_at_the_feature_level_of_their_backup(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    async with opened(small(tmp_path / "data")) as node:
        streams, sent = node.store("main").streams, [NewEvent("t", 1, event_id="once")]
        await one_round(node, disk)
        await streams.append("s", ANY_VERSION, sent)
        await streams.delete("s")
        with pytest.raises(EventDeleted) as refused:
            await streams.append("s", ANY_VERSION, sent)
        await streams.append("s", ANY_VERSION, sent, reuse_ids=refused.value.reuse_ids)
        assert await one_round(node, disk) == ["round"]
        assert await content_of(disk) == await everything(node)
