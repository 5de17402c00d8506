"""Tests that replaying the log of an earlier release gives the same state as it did in that release."""

from __future__ import annotations

import json
from pathlib import Path
from typing import get_args

import aiohttp
import pytest

from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.model.machine.commands import Command
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.store.pipeline.state_digest import digest_of
from tests.support.fixtures.nodes import opened, small
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.released.log import command_kinds, decide_again
from tests.support.released.responses import get_all, lost


@pytest.fixture
def data_dir(commit: str, tmp_path: Path) -> Path:
    """A data directory that has a journal written by an earlier release, but no databases yet."""
    return kept.unpack(commit, kept.LOG, tmp_path / "board")


def test_the_state_machine_decides_every_command_as_the_release_did(commit: str, data_dir: Path) -> None:
    """Replaying the log of an earlier release gives the same outcomes and state as in that release."""
    summary = kept.read(commit, "log.json")
    again = json.loads(json.dumps(decide_again(data_dir)))
    assert list(lost(summary["outcomes"], again["outcomes"])) == []
    assert again["state"] == summary["state"]


async def test_the_storage_engine_replays_the_log_to_the_same_state(commit: str, data_dir: Path) -> None:
    async with opened(small(data_dir)) as node:
        digest = digest_of(node.sequencer.decider.stores)
        assert (await node.verify()).problems == []
    assert f"{digest:016x}" == kept.read(commit, "log.json")["state"]["digest"]


@pytest.mark.slow
async def test_replaying_the_log_gives_the_recorded_responses(commit: str, data_dir: Path) -> None:
    """Compare HTTP responses, because the state digest does not cover payloads, snapshots or parked events."""
    expected_responses = kept.read(commit, "log.json")["answers"]
    node = Shoald(data_dir, environ={**environ_of(None), "SHOAL_STORAGE_RESERVE_BYTES": "0"})
    async with aiohttp.ClientSession() as session:
        try:
            await node.start()
            shown = await get_all(session, node.url, expected_responses)
        finally:
            await node.close()
    assert list(lost(expected_responses, shown)) == []


def test_the_log_has_every_kind_of_command_that_was_released(commit: str, data_dir: Path) -> None:
    kinds = command_kinds(data_dir)
    counts = {
        "d7668b9": 12,
        "b6116b1": 20,
        "99698b2": 22,
        "0c4588e": 26,
        "58db03c": 27,
        "7f06faf": 27,
        "0ed3285": 27,
        "26e9a62": 27,
        "7fdfafe": 27,
        "fb153c8": 30,
    }
    assert len(kinds) == counts[commit]
    assert kinds <= {kind.__name__ for kind in get_args(Command)}


def test_each_command_needs_the_level_of_the_first_release_that_logged_it(tmp_path: Path) -> None:
    """A command that no release has logged needs a level that the previous release refuses."""
    first: dict[str, int] = {}
    for commit, level in reversed(kept.LEVELS.items()):
        first |= dict.fromkeys(command_kinds(kept.unpack(commit, kept.LOG, tmp_path / commit)), level)
    unreleased = kept.LEVELS[kept.PREVIOUS] + 1
    for kind in get_args(Command):
        assert kind.level == first.get(kind.__name__, unreleased), kind


def test_a_node_runs_at_the_level_of_the_previous_release_or_the_next() -> None:
    assert OLDEST_RUNNING == kept.LEVELS[kept.PREVIOUS] >= LATEST_LEVEL - 1
