"""What a release had decided is decided so for ever: a log of all its commands comes to the same state."""

from __future__ import annotations

import json
from pathlib import Path
from typing import get_args

import aiohttp
import pytest

from shoal.model.machine.commands import Command
from shoal.store.pipeline.state_digest import digest_of
from tests.support.fixtures.nodes import opened, small
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.released.log import command_kinds, decide_again
from tests.support.released.responses import ask_again, lost


@pytest.fixture
def data_dir(commit: str, tmp_path: Path) -> Path:
    """Nothing but the release's journal: all that is in databases is still to come."""
    return kept.unpack(commit, kept.LOG, tmp_path / "board")


def test_the_state_machine_decides_every_command_as_the_release_did(commit: str, data_dir: Path) -> None:
    """The log holds digests of the state on its way: where today's state differs, it is refused as a member's is."""
    came_to = kept.read(commit, "log.json")
    again = json.loads(json.dumps(decide_again(data_dir)))
    assert list(lost(came_to["outcomes"], again["outcomes"])) == []
    assert again["state"] == came_to["state"]


async def test_the_storage_engine_replays_the_log_to_the_same_state(commit: str, data_dir: Path) -> None:
    async with opened(small(data_dir)) as node:
        digest = digest_of(node.sequencer.decider.stores)
        assert (await node.verify()).problems == []
    assert f"{digest:016x}" == kept.read(commit, "log.json")["state"]["digest"]


async def test_the_log_shows_what_it_showed(commit: str, data_dir: Path) -> None:
    """Payloads, snapshots and parked events included, which are in no digest."""
    must_show = kept.read(commit, "log.json")["answers"]
    board = Shoald(data_dir, environ={**environ_of(None), "SHOAL_STORAGE_RESERVE_BYTES": "0"})
    async with aiohttp.ClientSession() as session:
        try:
            await board.start()
            shown = await ask_again(session, board.url, must_show)
        finally:
            await board.close()
    assert list(lost(must_show, shown)) == []


def test_the_log_has_every_kind_of_command_that_was_released(commit: str, data_dir: Path) -> None:
    kinds = command_kinds(data_dir)
    assert len(kinds) == {"d7668b9": 12, "b6116b1": 20}[commit]
    assert kinds <= {kind.__name__ for kind in get_args(Command)}
