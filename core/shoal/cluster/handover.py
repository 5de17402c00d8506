"""Decides when a leader that works, but badly, gives way to a node that would do better. It does no I/O.

A leader keeps its term as long as it can commit at all. But every command passes the leader's disk and links, so a slow
leader slows the whole cluster, and a member that the leader cannot reach serves nobody. Each node therefore reports its
`Fitness`. The leader compares the reports with its own, so nothing moves if all nodes are equally slow.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Mapping
from statistics import median_low
from typing import Final

from shoal.peers.fitness import Fitness
from shoal.raft.node import BUSY_DISK_MS

TICK_MS: Final = 1_000
SLOW_MS: Final = 500
"""A leader whose delay is below this is quick enough, however quick the others are."""
TIMES_QUICKER: Final = 4
SAMPLES: Final = 5
PATIENCE_MS: Final = 4_000
"""For how long another node must have been fitter. Each change of leader loses MQTT readings of QoS 0."""
RETRY_MS: Final = 15_000
"""The pause after an attempt, because a leader takes no commands while it waits for its successor."""
REMEMBERED_MS: Final = 600_000
"""How long a node keeps reporting the delay that made it give way.

The leader's own load may have been the cause. Leadership would then go round and round, as each follower seems fitter.
"""

_log: Final = logging.getLogger("shoal.cluster")


class Handover:
    """Follows this node's fitness, and chooses a successor while this node leads."""

    def __init__(self, now_ms: int) -> None:
        self._now_ms = self._retry_ms = self._remembered_until_ms = now_ms
        self._remembered_delay_ms = 0
        self._delays_ms = deque([0.0] * SAMPLES, maxlen=SAMPLES)
        self._own = Fitness(0)
        self._fitter_since_ms: dict[str, int] = {}

    def tick(
        self,
        now_ms: int,
        *,
        trip_ms: float,
        sync_ms: float = 0,
        database_wait_ms: int = 0,
        unreached: int = 0,
    ) -> None:
        """Note what a command would wait for on this node. Call this every `TICK_MS`."""
        # A late call shows that the process itself does not get to run.
        self._delays_ms.append(max(trip_ms, now_ms - self._now_ms - TICK_MS))
        self._now_ms = now_ms
        # Under full load, every leader waits a little for its databases.
        stuck_ms = database_wait_ms if database_wait_ms >= BUSY_DISK_MS else 0
        self._own = Fitness(round(max(median_low(self._delays_ms), sync_ms, stuck_ms)), unreached)

    @property
    def fitness(self) -> Fitness:
        """What the other nodes are told about this one."""
        remembered_ms = self._remembered_delay_ms if self._now_ms < self._remembered_until_ms else 0
        return Fitness(max(self._own.delay_ms, remembered_ms), self._own.unreached)

    def successor(self, others: Mapping[str, Fitness | None]) -> str | None:
        """Return the node that should take over now, if any. Call this after each tick.

        `others` is empty unless this node leads. It has None for a node that does not offer to lead.
        """
        now_ms = self._now_ms
        own = self._own
        fitter = {name: other for name, other in others.items() if other and _is_fitter(other, own)}
        self._fitter_since_ms = {name: self._fitter_since_ms.get(name, now_ms) for name in fitter}
        proven = [name for name in fitter if now_ms - self._fitter_since_ms[name] >= PATIENCE_MS]
        if not proven or now_ms < self._retry_ms:
            return None
        self._retry_ms = now_ms + RETRY_MS
        self._remembered_delay_ms = own.delay_ms
        self._remembered_until_ms = now_ms + REMEMBERED_MS
        chosen = min(proven, key=lambda name: _rank(fitter[name]))
        reason = (
            f"each command waits {own.delay_ms} ms for this node's disk, network or processor"
            if _is_quicker(fitter[chosen], own)
            else f"it has no connection with {own.unreached} of the voters"
        )
        _log.warning("this node gives the leadership to %s, because %s", chosen, reason)
        return chosen


def _is_quicker(other: Fitness, own: Fitness) -> bool:
    return own.delay_ms >= max(SLOW_MS, TIMES_QUICKER * other.delay_ms)


def _is_fitter(other: Fitness, own: Fitness) -> bool:
    # A slow node is not chosen for its reach, because it would lose the leadership again for its delay.
    return _is_quicker(other, own) or (other.unreached < own.unreached and other.delay_ms < SLOW_MS)


def _rank(fitness: Fitness) -> tuple[bool, int, int]:
    return fitness.delay_ms >= SLOW_MS, fitness.unreached, fitness.delay_ms
