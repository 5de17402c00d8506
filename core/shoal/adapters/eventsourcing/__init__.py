"""A persistence module for the `eventsourcing` library: set `PERSISTENCE_MODULE=shoal.adapters.eventsourcing`.

It translates the library's recorders into calls of an embedded or remote store, and nothing else in shoal imports it.
"""

from importlib.util import find_spec

from shoal.base.extras import install_command

if find_spec("eventsourcing") is None:
    raise ModuleNotFoundError(
        f"shoal.adapters.eventsourcing needs the eventsourcing library. Run: {install_command('eventsourcing')}",
        name="eventsourcing",
    )

from shoal.adapters.eventsourcing.dcb import ShoalDCBRecorder
from shoal.adapters.eventsourcing.factory import Factory
from shoal.adapters.eventsourcing.recorders import (
    ShoalAggregateRecorder,
    ShoalApplicationRecorder,
    ShoalProcessRecorder,
    ShoalSnapshotRecorder,
    ShoalTrackingRecorder,
)

__all__ = [
    "Factory",
    "ShoalAggregateRecorder",
    "ShoalApplicationRecorder",
    "ShoalDCBRecorder",
    "ShoalProcessRecorder",
    "ShoalSnapshotRecorder",
    "ShoalTrackingRecorder",
]
