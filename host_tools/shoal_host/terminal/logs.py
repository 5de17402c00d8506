"""Shows the library's log messages in the manner of a command."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class _Forwarder(logging.Handler):
    def __init__(self, report: Callable[[str], None]) -> None:
        super().__init__(logging.INFO)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        self._report(record.getMessage())


@contextmanager
def logged_to(name: str, report: Callable[[str], None]) -> Iterator[None]:
    """Pass the messages of the logger `name` to `report` during the block."""
    log = logging.getLogger(name)
    handler = _Forwarder(report)
    log.addHandler(handler)
    try:
        yield
    finally:
        log.removeHandler(handler)
