"""Retention, with blocking calls. `make sync` generates this file from `shoal.store.api`."""

from __future__ import annotations

import builtins
from typing import Literal

from shoal.store import api
from shoal.sync.link import Runner
from shoal.types import RetentionPlan, RetentionPolicy


@api.documented_by(api.Retention)
class Retention:
    """`shoal.store.api.Retention` with blocking calls."""

    def __init__(self, loop: Runner, retention: api.Retention) -> None:
        self._loop = loop
        self._retention = retention

    def set(
        self,
        pattern: str,
        *,
        name: str | None = None,
        max_age_ms: int | None = None,
        max_count: int | None = None,
        max_bytes: int | None = None,
        archive: str | Literal[False] | None = None,
        roll_up_ms: int | None = None,
        force: bool = False,
    ) -> RetentionPlan:
        return self._loop.call(
            self._retention.set(
                pattern,
                name=name,
                max_age_ms=max_age_ms,
                max_count=max_count,
                max_bytes=max_bytes,
                archive=archive,
                roll_up_ms=roll_up_ms,
                force=force,
            )
        )

    def get(self, name: str) -> RetentionPlan:
        return self._loop.call(self._retention.get(name))

    def list(self) -> builtins.list[RetentionPolicy]:
        return self._loop.call(self._retention.list())

    def remove(self, name: str) -> None:
        self._loop.call(self._retention.remove(name))
