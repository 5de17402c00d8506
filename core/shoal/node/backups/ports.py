"""What backups need of a node. The node owns its backups, so they cannot import its class."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from shoal.config import Config
from shoal.node.backups.runs import BackupRuns
from shoal.node.others import Others
from shoal.node.replica import Replica
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import Worker
from shoal.storage.engine.damage import Damage
from shoal.storage.engine.engine import Engine
from shoal.store.common.ports import Consensus
from shoal.store.local import LocalStore
from shoal.store.pipeline.sequencer import Sequencer

if TYPE_CHECKING:
    from shoal.storage.transfer.exporter import Exporter


class BackedUpNode(Protocol):
    """See `shoal.node.node.Node`."""

    config: Config
    dependencies: Dependencies
    consensus: Consensus
    sequencer: Sequencer
    replica: Replica
    helper: Worker
    backup_runs: BackupRuns

    @property
    def engine(self) -> Engine: ...
    @property
    def stores(self) -> Mapping[str, LocalStore]: ...
    def others(self) -> Others: ...
    def make_exporter(self, *, anonymous: bool) -> Exporter: ...
    def info(self) -> dict[str, Any]: ...
    def report_damage(self, damage: Damage) -> None: ...
    async def hold(self, job: Callable[[], object]) -> None: ...
