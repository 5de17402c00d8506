"""A read for a copy hashes each event that it returns once, and notices a change in any of its columns."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import apsw
import pytest

from shoal.errors import DatabaseCorrupt
from shoal.storage.engine import damaged_reads, engine
from shoal.storage.tables import hash_chain
from shoal.store.common.copying import copying
from shoal.types import ANY_VERSION, EventFilter, NewEvent
from tests.support.fixtures.nodes import SEGMENT, commit, inline_dependencies, opened, small

READS = {
    "all": lambda streams: streams.read_events(EventFilter(), 0, 100),
    "the later ones": lambda streams: streams.read_events(EventFilter(), 14, 100),
    "backward": lambda streams: streams.read_events(EventFilter(), None, 100, "backward"),
    "one type": lambda streams: streams.read_events(EventFilter(types=("t0",)), 0, 100),
    "one stream": lambda streams: streams.read_page("a", 3, 100),
}
"""Each of these reads returns the event at position 15."""


@pytest.fixture(autouse=True)
def unchecked_start(nothing_blocks_the_loop, monkeypatch):
    """Allows blocking calls, and keeps the start of a node from finding the damage first."""
    monkeypatch.setattr(engine, "CHECKED_BYTES", 0)
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


async def fill(directory: Path) -> None:
    async with opened(small(directory)) as node:
        for n in range(1, 31):
            occurred = "2020-01-01T00:00:00Z" if n % 5 == 0 else None
            event = NewEvent(
                f"t{n % 3}", {"n": n, "pad": "x" * (SEGMENT // 10)}, {"m": n}, ["x"], occurred_at=occurred
            )
            await node.store("main").streams.append("ba"[n % 2], ANY_VERSION, [event])
        while node._journal.first_index == 1:
            await commit(node)


def change(directory: Path, assignment: str, position: int) -> None:
    with closing(apsw.Connection(str(next(directory.glob("db/g1/main-*.db"))))) as connection:
        connection.execute(f"UPDATE event SET {assignment} WHERE position = {position}")


async def read(directory: Path, name: str):
    async with opened(small(directory), inline_dependencies()) as node:
        with copying():
            return (await READS[name](node.store("main").streams)).events


@pytest.mark.parametrize("name", READS)
async def test_each_sound_event_is_hashed_once(data, monkeypatch, name):
    hashed = []

    def link(previous, row, *rest):
        hashed.append(row[2])
        return hash_chain.link(previous, row, *rest)

    def altered_events(_connection, positions):
        assert positions == []

    monkeypatch.setattr(damaged_reads, "link", link)
    monkeypatch.setattr(damaged_reads, "altered_events", altered_events)
    positions = [event.position for event in await read(data, name)]
    assert 15 in positions
    assert sorted(hashed) == sorted(positions)


@pytest.mark.parametrize("name", ["all", "the later ones", "one type"])
@pytest.mark.parametrize(
    "assignment",
    [
        "data = CAST('{}' AS BLOB)",
        "data = CAST(data AS TEXT)",
        "metadata = NULL",
        "tags = NULL",
        "event_id = 'other'",
        "own_id = 1",
        "epoch_us = epoch_us + 1",
        "reading_us = 7",
        "occurred_us = NULL",
        "content_type = 'a/b'",
        "metadata_type = 'a/b'",
        "version = 99",
        "chain = zeroblob(32)",
        "chain = 5",
    ],
)
async def test_a_change_in_any_column_fails_the_read(data, name, assignment):
    change(data, assignment, 15)
    with pytest.raises(DatabaseCorrupt) as raised:
        await read(data, name)
    assert raised.value.facts["first_position"] == 15


async def test_a_sound_event_may_follow_an_altered_hash(data):
    change(data, "chain = zeroblob(32)", 13)
    assert len(await read(data, "the later ones")) == 16
