"""Creates the identity of a board with a new data directory."""

from __future__ import annotations

import platform
from collections.abc import Callable

from shoal.config import Config
from shoal.storage.journal.segment import Identity


def new_identity(config: Config, draw: Callable[[int], bytes]) -> Identity:
    """Use the configured names or generate some, with a new incarnation. `draw` supplies random bytes."""
    return Identity(
        config.cluster_id or draw(8).hex(),
        config.node_id or f"{platform.node() or 'node'}-{draw(3).hex()}",
        draw(16),
    )
