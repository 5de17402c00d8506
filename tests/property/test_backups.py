"""Tests that a node restored from a chain of incremental backups has the original data and keeps working."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from shoal.config import Config
from shoal.node.node import Node
from shoal.storage.transfer.backup_file import BackupFile
from tests.support.disk.power_cut import scratch_root
from tests.support.fixtures.backups import back_up, restored
from tests.support.fixtures.nodes import everything, opened, small
from tests.support.power_cut.model import Model
from tests.support.power_cut.workload import Workload
from tests.support.simulation.seeds import in_soak

STEPS = ["work", "work", "work", "back up", "back up", "make or drop", "restart"]
ROUNDS = 12


class History:
    """Runs a sequence of steps on a node, and records each backup with the node's contents at that time."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path = path
        self.seed = seed
        self.workloads = {"main": self._workload("main")}
        self.chain: list[BackupFile] = []
        self.shown: list[dict[str, Any]] = []

    def _workload(self, name: str) -> Workload:
        return Workload(name, self.seed, lambda _: None, Model())

    async def run_steps(self, steps: list[str]) -> None:
        """Runs all steps, and then takes a final backup."""
        sessions = [[]]
        for step in steps:
            sessions.append([]) if step == "restart" else sessions[-1].append(step)
        sessions[-1].append("back up")
        for session in sessions:
            async with opened(self._config("old")) as node:
                for step in session:
                    await self._take(node, step)

    def _config(self, name: str) -> Config:
        """Returns a configuration with a long timeout, because tests running in parallel can slow down reads."""
        return structs.replace(small(self.path / name, commit_rows=50), timeout_ms=60_000)

    async def _take(self, node: Node, step: str) -> None:
        match step:
            case "work":
                await self.work(node)
            case "make or drop" if "other" in self.workloads:
                del self.workloads["other"]
                await node.drop_store("other")
            case "make or drop":
                self.workloads["other"] = self._workload("other")
                await node.create_store("other")
            case "back up":
                since = self.chain[-1] if self.chain else None
                self.chain.append(await back_up(node, self.path / str(len(self.chain)), since))
                self.shown.append(await everything(node))

    async def work(self, node: Node) -> None:
        """Runs `ROUNDS` rounds of each store's workload, and checks every response against the model."""
        for name, workload in self.workloads.items():
            await workload.run(node.store(name), ROUNDS)

    async def check_restore(self, count: int) -> None:
        """Restores the first `count` backups, and compares the data with what the node held at backup `count`.

        If these are all the backups, the workload then continues on the restored node.
        """
        name = f"new-{count}"
        config = await restored(self.chain[:count], self.path / name, self._config(name))
        async with opened(config) as node:
            assert await everything(node) == self.shown[count - 1]
            if count == len(self.chain):
                await self.work(node)
                for name, workload in self.workloads.items():
                    await workload.poll(node.store(name))


@pytest.mark.slow
@settings(max_examples=in_soak(6, otherwise=4), deadline=None)
@given(
    seed=st.integers(0, 2**32),
    steps=st.lists(st.sampled_from(STEPS), min_size=4, max_size=16),
    earlier=st.integers(0, 15),
)
def test_any_history_is_restored_from_any_number_of_increments(
    seed: int, steps: list[str], earlier: int
) -> None:
    path = Path(tempfile.mkdtemp(prefix="shoal-backups-", dir=scratch_root()))
    history = History(path, seed)
    try:
        asyncio.run(history.run_steps(steps))
        backups = len(history.chain)
        for count in {earlier % backups + 1, backups}:
            asyncio.run(history.check_restore(count))
    finally:
        shutil.rmtree(path)
