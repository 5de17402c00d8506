"""Warns before a step that may be a mistake, without stopping a script."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from shoal_host.terminal.exits import Failure, one_line
from shoal_host.terminal.output import note
from shoal_host.terminal.prompts import ask_yes_no


def can_ask() -> bool:
    """Return whether a person would see a question and could answer it."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def warn(warnings: Sequence[str]) -> None:
    """Print the warnings on stderr, also with --json."""
    for warning in warnings:
        note(one_line(f"warning: {warning}"))


def warn_and_ask(warnings: Sequence[str], question: str) -> None:
    """Print the warnings. If there are any, ask `question` on a terminal, and raise Failure if the answer is no."""
    warn(warnings)
    if warnings and can_ask() and not ask_yes_no(question):
        raise Failure("nothing was changed")
