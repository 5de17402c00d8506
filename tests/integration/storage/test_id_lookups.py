"""Tests that duplicate event ids are still detected when SQLite lookups are skipped.

The lookup is skipped for a UUID that is greater than every stored UUID.
"""

from __future__ import annotations

import pytest

from shoal.storage.engine.readers import ReadSetFetcher
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import commit, opened, small


def uuid(number):
    return f"01900000-0000-7000-8000-{number:012x}"


async def append(node, event_id):
    events = [NewEvent("e", 1, event_id=event_id)]
    return int(await node.store("main").streams.append("s", ANY_VERSION, events))


async def test_only_ids_that_may_be_stored_are_looked_up(tmp_path, monkeypatch):
    looked_up, fetch = [], ReadSetFetcher.fetch

    def noting(self, needs, done):
        looked_up.extend(ids for need in needs for ids in need.ids.values())
        fetch(self, needs, done)

    monkeypatch.setattr(ReadSetFetcher, "fetch", noting)
    for start in (10, 20):
        async with opened(small(tmp_path)) as node:
            await append(node, uuid(start))
            looked_up.clear()
            version = await append(node, uuid(start + 1))
            assert await append(node, uuid(start + 1)) == version
            assert not looked_up


@pytest.mark.parametrize("ids", [[uuid(5), uuid(9), uuid(7)], ["text", uuid(1)], ["text"]])
async def test_a_repeated_append_is_recognised_after_a_commit_and_after_a_restart(tmp_path, ids):
    versions = list(range(len(ids)))
    async with opened(small(tmp_path)) as node:
        assert [await append(node, each) for each in ids] == versions
        await commit(node)
        assert "s" not in node.sequencer.decider.stores["main"].tail
        assert [await append(node, each) for each in ids] == versions
    async with opened(small(tmp_path)) as node:
        assert await append(node, "other") == len(ids)  # loads the stream's latest version into memory
        assert [await append(node, each) for each in ids] == versions
