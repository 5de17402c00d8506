"""Progress of work that turns out to take long: nothing for two seconds, then a line that lives on stderr."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

PATIENCE_S: Final = 2.0


class LongWork:
    """Use as `with`; tell it of each `advance`. Shows itself only to a person, only after two seconds.

    `in_bytes`: what advances are bytes, and their speed is shown too. With a `total`, it shows the time left.
    """

    def __init__(
        self,
        what: str,
        *,
        in_bytes: bool = False,
        total: int | None = None,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._what = what
        self._total = total
        self._in_bytes = in_bytes
        self._monotonic = monotonic
        self._started = monotonic()
        self.done = 0
        self._shown: tuple[Progress, TaskID] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._shown is not None:
            self._shown[0].stop()

    def advance(self, count: int) -> None:
        """`count` more are done."""
        self.done += count
        if self._shown is None and self._due():
            self._shown = self._show()
        if self._shown is not None:
            progress, task = self._shown
            progress.update(task, completed=self.done)

    def _due(self) -> bool:
        return sys.stderr.isatty() and self._monotonic() - self._started >= PATIENCE_S

    def _show(self) -> tuple[Progress, TaskID]:
        from rich.console import Console
        from rich.progress import (
            BarColumn,
            FileSizeColumn,
            Progress,
            TextColumn,
            TimeElapsedColumn,
            TimeRemainingColumn,
            TransferSpeedColumn,
        )

        amount = TextColumn("{task.completed:,.0f}")
        progress = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            *((FileSizeColumn(), TransferSpeedColumn()) if self._in_bytes else (amount,)),
            TimeElapsedColumn() if self._total is None else TimeRemainingColumn(),
            console=Console(stderr=True),
            transient=True,
        )
        progress.start()
        return progress, progress.add_task(self._what, total=self._total, completed=self.done)
