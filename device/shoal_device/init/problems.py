"""The current problems of a board, as its status reports them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Problems:
    """Holds one message for each subject, and passes each new message to `log`."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._current: dict[str, str] = {}

    def all(self) -> tuple[str, ...]:
        """The current problems."""
        return tuple(self._current.values())

    def report(self, subject: str, problem: str | None) -> None:
        """Set the problem with a subject; None means that there is none any more."""
        if problem is None:
            self._current.pop(subject, None)
        elif self._current.get(subject) != problem:
            self._current[subject] = problem
            self._log(problem)

    @contextmanager
    def trying(self, action: str, advice: str = "") -> Iterator[None]:
        """Report an error in the block and continue, because only a board that boots can report its problems."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - reported; if init exited, the board would boot in a loop
            self.report(action, f"The board cannot {action}: {error}. {advice}".strip())
        else:
            self.report(action, None)
