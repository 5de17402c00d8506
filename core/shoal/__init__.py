"""shoal: an event store for small boards.

`shoal.open` opens a store in this process, and `shoal.connect` connects to a store over HTTP. `shoal.sync` offers both
with blocking calls. Importing `shoal` is fast, because most modules are loaded on first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from shoal import telemetry
from shoal.errors import ShoalError
from shoal.types import (
    ANY_VERSION,
    NO_STREAM,
    STREAM_EXISTS,
    Appended,
    AppendedMany,
    CaughtUp,
    Condition,
    Event,
    EventFilter,
    NewEvent,
    Query,
    QueryItem,
    Snapshot,
    StreamWrite,
)

if TYPE_CHECKING:
    from shoal import aggregator, errors, sync
    from shoal.base.tagged import Overwrite, Sum
    from shoal.client import connect
    from shoal.embedded import open_store as open  # noqa: A004 - the name users expect
    from shoal.store.api import Series, SeriesPoint, Store

__version__ = "0.11.0"

__all__ = [
    "ANY_VERSION",
    "NO_STREAM",
    "STREAM_EXISTS",
    "Appended",
    "AppendedMany",
    "CaughtUp",
    "Condition",
    "Event",
    "EventFilter",
    "NewEvent",
    "Overwrite",
    "Query",
    "QueryItem",
    "Series",
    "SeriesPoint",
    "ShoalError",
    "Snapshot",
    "Store",
    "StreamWrite",
    "Sum",
    "aggregator",
    "connect",
    "errors",
    "open",
    "sync",
    "telemetry",
]

_LAZY = {
    "open": ("shoal.embedded", "open_store"),
    "connect": ("shoal.client", "connect"),
    "Series": ("shoal.store.api", "Series"),
    "SeriesPoint": ("shoal.store.api", "SeriesPoint"),
    "Store": ("shoal.store.api", "Store"),
    "Sum": ("shoal.base.tagged", "Sum"),
    "Overwrite": ("shoal.base.tagged", "Overwrite"),
    "aggregator": ("shoal.aggregator", None),
    "sync": ("shoal.sync", None),
    "errors": ("shoal.errors", None),
}


def __getattr__(name: str) -> Any:
    """Import a public name, such as `connect`, on first use."""
    if name not in _LAZY:
        raise AttributeError(f"module 'shoal' has no attribute {name!r}")
    from importlib import import_module

    module_name, attribute = _LAZY[name]
    module = import_module(module_name)
    value = module if attribute is None else getattr(module, attribute)
    globals()[name] = value
    return value
