"""Creates the Raft core of a node from its recovered journal."""

from __future__ import annotations

from functools import partial
from random import Random

from shoal.config import Config
from shoal.consensus.log_start import read_start, require_only_member, write_first_configuration
from shoal.raft.log import Member
from shoal.raft.node import RaftNode
from shoal.raft.state import Own
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.recovery import Opened


async def start_raft(
    own: Own, opened: Opened, config: Config, means: Dependencies, journal_worker: Worker
) -> tuple[RaftNode, Random]:
    """The core and its source of randomness. A single board with an empty journal becomes the only member."""
    journal = opened.journal
    if journal.last_index == 0 and (config.mode == "single" or config.begins_with == 1):
        alone = [Member(own.node_id, own.incarnation)]
        await run_job(journal_worker, partial(write_first_configuration, journal, alone))
    start = await run_job(journal_worker, partial(read_start, journal, opened.applied))
    random = Random(int.from_bytes(means.entropy(8)))  # noqa: S311 - spreads elections
    clock = means.clock
    core = RaftNode(own, start, journal.hard_state, random=random, now_ms=clock.monotonic_ms())
    if config.mode == "single":
        require_only_member(own.node_id, core.configuration, config.data_dir)
    core.rebuilding = opened.rebuilding
    return core, random
