"""The tables of projections survive an update of the program or the node, and its rollback."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from shoal.errors import OtherHistory
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released import projections
from tests.support.released.build import environ_of
from tests.support.released.recording import SETTINGS, projected_by

pytestmark = pytest.mark.parametrize("commit", kept.commits_since("7fdfafe"), scope="session")

SELECTED = {
    "everything": [1, 2, 3, 4],
    "pattern": [1, 2, 3],
    "types": [1, 2, 4],
    "any_tag": [1, 3, 4],
    "all_tags": [1],
    "query": [1, 3],
    "system": [3],
    "nothing": [],
}
"""The positions that each projection selects of the first round, which is the recorded one."""


def after(rounds: int, *, was_reset: bool = False) -> dict[str, Any]:
    """What the program returns if its tables have each selected event of these rounds once."""
    starts = range(0, rounds * len(projections.ROUND), len(projections.ROUND))
    return {
        name: {"was_reset": was_reset, "positions": [start + each for start in starts for each in selected]}
        for name, selected in SELECTED.items()
    }


@pytest.fixture
def data_dir(commit: str, tmp_path: Path) -> Path:
    return kept.unpack(commit, kept.PROJECTED, tmp_path) / "board"


@pytest.fixture
def tables(data_dir: Path) -> str:
    return str(data_dir.with_name("tables.db"))


@pytest.mark.sampled
async def test_the_tables_of_a_release_are_continued_without_a_rebuild(data_dir: Path, tables: str) -> None:
    async with running_node(data_dir) as node:
        assert await asyncio.to_thread(projections.run, node.url, tables) == after(2)


@pytest.mark.slow
async def test_a_higher_revision_rebuilds_the_tables_of_a_release(data_dir: Path, tables: str) -> None:
    """A rebuild first counts the events of the selection that the release has stored."""
    async with running_node(data_dir) as node:
        shown = await asyncio.to_thread(projections.run, node.url, tables, projections.REVISION + 1)
    assert shown == after(2, was_reset=True)


@pytest.mark.slow
async def test_the_tables_of_a_release_are_not_continued_from_another_store(
    tables: str, tmp_path: Path
) -> None:
    async with running_node(tmp_path / "other") as node:
        with pytest.raises(OtherHistory, match="restored, recovered or replaced"):
            await asyncio.to_thread(projections.run, node.url, tables)


@pytest.mark.slow
@pytest.mark.parametrize("node_of", ["today", "the release"])
async def test_old_and_new_programs_take_turns_at_the_same_tables(
    release: Path, node_of: str, data_dir: Path, tables: str
) -> None:
    node = Shoald(data_dir, environ=environ_of(release if node_of == "the release" else None) | SETTINGS)
    try:
        await node.start()
        for rounds, program in enumerate((None, release, None), 2):
            assert await projected_by(environ_of(program), node.url, tables) == after(rounds)
    finally:
        await node.close()
