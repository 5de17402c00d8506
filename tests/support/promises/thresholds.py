"""Shrinks the store's thresholds, so that a few dozen events take the paths that otherwise need thousands."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Final
from unittest import mock

SIZES: Final = {
    "model.delivery.ready_queues": ("SPARE_SORT_KEYS",),
    "model.delivery.settlement": ("SETTLED_AHEAD",),
    "model.delivery.turns": ("PASSES",),
    "model.delivery.window": ("SPARE_DEADLINES",),
    "storage.engine.store_db": ("RECLAIM_ROWS",),
    "storage.queries.conditions": ("FIRST_RANGE",),
    "storage.queries.events": ("SCAN_ROWS", "SCOPED_POSITIONS"),
    "store.common.pages": ("PAGE_OF_ALL",),
    "store.pipeline.lanes": ("ENTRY_COMMANDS",),
    "store.reads.needed_events": ("UNDECIDED_EVENTS",),
    "store.reads.retention_holds": ("SCAN_LIMIT",),
    "store.reads.tail_pages": ("TAIL_PAGE",),
    "store.state.memory": ("HEADS_CACHED", "DELETES_REMEMBERED"),
    "store.streams.losses": ("SINGLE_RECORDS",),
    "store.streams.surplus": ("MIN_EVENTS",),
    "store.subscriptions.batches": ("BLOCKED_ROWS", "CHECKPOINT_LAG_POSITIONS"),
    "store.subscriptions.lag": ("BLOCK_EVENTS",),
    "store.subscriptions.parked": ("REPLAY_ROWS",),
    "store.subscriptions.source": ("AHEAD_ROWS", "RECEIVED_ROWS", "TAIL_ROWS"),
}
"""The constants that may be as small as 2, by their modules in `shoal`."""


@contextmanager
def patched(values: Mapping[tuple[str, str], float]) -> Iterator[None]:
    """Replace constants, each given by its module and name, also in the modules that have imported them."""
    # A module that was imported later would keep the replacement of a constant for good.
    homes = {home: importlib.import_module(f"shoal.{home}") for home, _ in values}
    with ExitStack() as stack:
        for (home, name), value in values.items():
            usual = getattr(homes[home], name)
            for module in [each for path, each in sys.modules.items() if path.startswith("shoal.")]:
                if vars(module).get(name) is usual:
                    stack.enter_context(mock.patch.object(module, name, value))
        yield
