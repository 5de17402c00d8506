"""A node's description of itself: its identity and state, and its counters since the start."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shoal.config import Config
from shoal.consensus.driver import RaftDriver
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.writer import Writer
from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment import Identity
from shoal.store.local import LocalStore
from shoal.store.pipeline.sequencer import Sequencer


def node_info(config: Config, identity: Identity, driver: RaftDriver) -> dict[str, Any]:
    """The node's identity, and the state of its log."""
    return {
        "node_id": identity.node_id,
        "cluster_id": identity.cluster_id,
        "incarnation": identity.incarnation.hex(),
        "mode": config.mode,
        "role": driver.role,
        "term": driver.term,
        "commit_index": driver.commit_index,
        "feature_level": driver.core.configuration.feature_level,
        "data_dir": str(config.data_dir),
    }


def node_stats(
    sequencer: Sequencer, journal: Journal, writer: Writer, engine: Engine, stores: Mapping[str, LocalStore]
) -> dict[str, float]:
    """Numbers by name. The names of a single store's numbers end with a colon and the store's name."""
    counters, written = sequencer.counters, journal.stats
    memories = sequencer.stores.values()
    opened = tuple(engine.stores.items())  # copied first, since the writer's thread may add one
    files = {name: store.db for name, store in opened}
    return {
        "entries_total": counters.entries,
        "commands_total": counters.commands,
        "events_appended_total": sum(memory.events_appended for memory in memories),
        "event_bytes_total": sum(memory.bytes_appended for memory in memories),
        "conflicts_total": counters.conflicts,
        "refused_total": counters.refused,
        "appends_waiting": sequencer.waiting,
        "writer_backlog_rows": writer.backlog,
        "journal_bytes_total": written.bytes_appended,
        "journal_syncs_total": written.batches,
        "journal_sync_seconds_total": written.sync_seconds,
        "journal_segments": journal.segment_count,
        "database_commits_total": engine.commits,
        "stores": len(stores),
        **{f"database_bytes:{name}": file.size_bytes for name, file in files.items()},
        **{f"database_free_bytes:{name}": file.free_bytes for name, file in files.items()},
        **{f"head_position:{name}": store.head for name, store in stores.items()},
        **dict(numbers for store in stores.values() for numbers in store.subscriptions.metrics()),
    }
