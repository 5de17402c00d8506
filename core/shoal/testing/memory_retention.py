"""The retention policies of a store in memory. It removes nothing by itself."""

from __future__ import annotations

import builtins

from shoal.base.wildcard import compile_wildcard
from shoal.errors import NotFound
from shoal.model.machine.commands import RemoveRetention, SetRetention
from shoal.model.machine.retention_policies import check_policy, end_behind_snapshot, with_conflicts
from shoal.model.machine.sizes import EVENT_ROW_BYTES, row_bytes
from shoal.testing.memory_state import Memory
from shoal.types import Limits, RetentionPlan, RetentionPolicy


class MemoryRetention:
    """`shoal.store.retention_api.Retention` over plain lists."""

    def __init__(self, memory: Memory, limits: Limits) -> None:
        self._memory = memory
        self._limits = limits

    async def set(
        self,
        pattern: str,
        *,
        name: str | None = None,
        max_age_ms: int | None = None,
        max_count: int | None = None,
        max_bytes: int | None = None,
    ) -> RetentionPlan:
        named = pattern if name is None else name
        policy = check_policy(RetentionPolicy(named, pattern, max_age_ms, max_count, max_bytes), self._limits)
        await self._memory.run(SetRetention(self._memory.name, policy))
        return self._plan(policy)

    async def get(self, name: str) -> RetentionPlan:
        for policy in await self.list():
            if policy.name == name:
                return self._plan(policy)
        raise NotFound(f"there is no retention policy {name!r}", retention=name)

    async def list(self) -> builtins.list[RetentionPolicy]:
        return [*self._memory.state.policies]

    async def remove(self, name: str) -> None:
        await self._memory.run(RemoveRetention(self._memory.name, name))

    def _plan(self, policy: RetentionPolicy) -> RetentionPlan:
        """By count and bytes only: a fake clock is never synchronised."""
        matches, streams, events, size = compile_wildcard(policy.pattern), 0, 0, 0
        for name, head in self._memory.heads.items():
            sizes = [row_bytes(row) + EVENT_ROW_BYTES for row in self._memory.readable() if row[0] == name]
            count = left = len(sizes)
            if not count or not matches(name):
                continue
            if policy.max_count is not None:
                latest = self._memory.covering(name, head.version)
                end = head.version + 1 - min(left, policy.max_count)
                left = head.version + 1 - end_behind_snapshot(latest, head.visible_from, end, head.version)
            while policy.max_bytes is not None and left > 1 and sum(sizes[count - left :]) > policy.max_bytes:
                left -= 1
            streams += left < count
            events += count - left
            size += sum(sizes[: count - left])
        fields = (policy.name, policy.pattern, policy.max_age_ms, policy.max_count, policy.max_bytes)
        plan = RetentionPlan(*fields, streams=streams, events=events, bytes=size, age_counts=False)
        return with_conflicts(plan, self._memory.state.policies)
