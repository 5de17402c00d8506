"""Shows the progress of long work on stderr."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from shoal_host.terminal.output import note

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

SHOW_AFTER_S: Final = 2.0


class ProgressBar:
    """A context manager that shows a progress bar on a terminal once the work has taken two seconds.

    With `in_bytes`, the counts are bytes, and the speed is shown too. With a `total`, the remaining time is shown.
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
        self._on_terminal = sys.stderr.isatty()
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
        """Record that `count` more units are done."""
        self.done += count
        if self._shown is None and self._due():
            self._shown = self._show()
        if self._shown is not None:
            progress, task = self._shown
            progress.update(task, completed=self.done)

    def _due(self) -> bool:
        return self._on_terminal and self._monotonic() - self._started >= SHOW_AFTER_S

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


@contextmanager
def steps(*, quiet: bool = False) -> Iterator[Callable[[str], None]]:
    """Yield a function that the caller invokes with a description at the start of each step.

    On a terminal, the description is shown with a spinner and the elapsed time. Otherwise it is printed as a line,
    unless `quiet` is true.
    """
    from rich.console import Console
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda text: None if quiet else note(f"{text} ...")
        return
    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task("starting")
        yield lambda text: progress.update(task, description=text)
