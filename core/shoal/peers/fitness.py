"""What a node tells the others about how well it would lead. `shoal.cluster.handover` compares these reports."""

from __future__ import annotations

import msgspec


class Fitness(msgspec.Struct, frozen=True, array_like=True):
    """How long a node would delay each command as the leader, and how many other voters it does not reach."""

    delay_ms: int
    unreached: int = 0
