"""What projections need of a store."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shoal.store.api.streams import Streams
from shoal.store.common.beginnings import FirstEvent, Start
from shoal.store.common.projection_reports import ProjectionReport
from shoal.types import Consistency


class ProjectedStore(Protocol):
    """See `shoal.store.api.Store`."""

    @property
    def history(self) -> str: ...
    @property
    def streams(self) -> Streams: ...
    async def _starts(self, firsts: Sequence[FirstEvent], consistency: Consistency | None) -> list[Start]: ...
    async def _report_projection(self, name: str, report: ProjectionReport, history: str) -> None: ...
