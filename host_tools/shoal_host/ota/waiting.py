"""Polls boards, and prints progress for the operator."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final

import click

from shoal.firmware.update import TRIAL_S
from shoal_host.arguments.options import wants_json
from shoal_host.terminal.exits import one_line

OUTCOME_S: Final = TRIAL_S + 600
"""Enough for a whole trial and two slow boots."""
POLL_S: Final = 0.5


async def polls(limit_s: float) -> AsyncIterator[None]:
    """Yield at once and then regularly, for the last time after `limit_s`."""
    deadline_s = time.monotonic() + limit_s
    yield
    while time.monotonic() < deadline_s:
        await asyncio.sleep(POLL_S)
        yield


def print_progress(line: str) -> None:
    """Print a line, which may come from a board, on stderr. With --json, stderr is reserved for JSON errors."""
    if not wants_json(click.get_current_context()):
        click.echo(one_line(line), err=True)


class Narrator:
    """Prints progress on stderr, without repeating a line."""

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self.last = ""

    def report(self, text: str) -> None:
        """Print `text`, which may come from a board."""
        if text != self.last:
            print_progress(f"{self._subject}: {text}")
        self.last = text
