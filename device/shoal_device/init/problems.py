"""What is wrong with a board at present."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Problems:
    """One sentence for each subject. `say` gets it when it is new."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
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
            self._say(problem)

    @contextmanager
    def trying(self, action: str, advice: str = "") -> Iterator[None]:
        """Report an error in the block, and go on: a board that has booted can say what is wrong with it."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - reported; if the first process ended, the board would boot in a loop
            self.report(action, f"The board cannot {action}: {error}. {advice}".strip())
        else:
            self.report(action, None)
