"""The resources that a node passes to its `Consensus` implementation, and the code that sets up Raft."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

import msgspec

from shoal.config import Config
from shoal.consensus.driver import RaftDriver
from shoal.consensus.log_io import (
    read_start,
    require_only_member,
    write_first_configuration,
    write_sole_voter,
)
from shoal.errors import ConfigError
from shoal.raft.entry_ids import next_term
from shoal.raft.log import Member
from shoal.raft.node import RaftNode
from shoal.raft.retired import MARK_BYTES
from shoal.raft.state import Own
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.journal.cache import JournalCache
from shoal.storage.recovery import Opened


class Resources(msgspec.Struct, frozen=True):
    """What a node provides to its consensus implementation (Raft or JetStream).

    An implementation can write the journal itself, on `journal_worker`. Alternatively, it passes each committed entry
    to `cache`.
    """

    config: Config
    dependencies: Dependencies
    own: Own
    opened: Opened
    cache: JournalCache
    journal_worker: Worker
    random: Random
    release_reserve: Callable[[], None]
    """Frees the disk space that was set aside for emergencies."""
    failed: Callable[[BaseException], None]
    """A callback that stops the node with an error. Do not call it before the consensus module has started."""


async def open_raft(resources: Resources) -> RaftDriver:
    """Create the Raft driver from the journal.

    If no members are recorded, a standalone node becomes the sole member.
    """
    config = resources.config
    own = resources.own
    opened = resources.opened
    worker = resources.journal_worker
    journal = opened.journal
    clock = resources.dependencies.clock
    if config.mode == "jetstream":
        raise ConfigError("mode", 'start a node of the mode "jetstream" with shoald or `shoal.open`')
    if journal.last_index == 0 and (config.mode == "single" or config.initial_cluster_size == 1):
        alone = [Member(own.node_id, own.incarnation)]
        await run_job(worker, partial(write_first_configuration, journal, alone))
    elif config.mode == "single" and not journal.configuration.members:
        # A journal without members comes from a former JetStream node, which an operator has converted to single mode
        # to rescue its data. Make this node the sole voter. It gets a new, random history id, because it may lack
        # events whose positions it will now reuse.
        history_seed = resources.dependencies.entropy(MARK_BYTES)
        await run_job(worker, partial(write_sole_voter, journal, own, journal.last_term, history_seed))
    start = await run_job(worker, partial(read_start, journal, opened.applied))
    core = RaftNode(
        own,
        start,
        journal.hard_state,
        random=resources.random,
        now_ms=clock.monotonic_ms(),
        # Each term has a random part, so that a node which was rolled back is unlikely to reuse a term for other
        # entries. The seeded `random` would repeat itself in a virtual machine that is rolled back with its memory.
        next_term=lambda term: next_term(term, resources.dependencies.entropy(2)),
    )
    if config.mode == "single":
        require_only_member(own.node_id, core.configuration, config.data_dir)
    # A node that still waits for a copy of the leader's databases must not lead.
    core.rebuilding = opened.rebuilding
    return RaftDriver(
        core, journal, worker, clock, own=own, give_reserve=resources.release_reserve, failed=resources.failed
    )
