"""The current problems of a board, as its status reports them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Problems:
    """The board's current problems, at most one per subject. Each new problem is also passed to `log`."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._current: dict[str, str] = {}

    def all(self) -> tuple[str, ...]:
        """The current problems."""
        return tuple(self._current.values())

    def report(self, subject: str, problem: str | None) -> None:
        """Set the current problem for `subject`, or clear it if `problem` is None."""
        if problem is None:
            self._current.pop(subject, None)
        elif self._current.get(subject) != problem:
            self._current[subject] = problem
            self._log(problem)

    @contextmanager
    def trying(self, action: str, advice: str = "") -> Iterator[None]:
        """Catch any error in the `with` block and report it as a problem, so that the board still finishes booting."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - if init exited, the board would reboot endlessly
            self.report(action, f"The board cannot {action}: {error}. {advice}".strip())
        else:
            self.report(action, None)
