"""Questions to the person at the terminal."""

from __future__ import annotations

import sys

import click


def ask_yes_no(question: str) -> bool:
    """Ask a yes/no question, and return the answer. The end of piped input counts as no."""
    try:
        return click.confirm(question, err=True)
    except click.Abort:
        if sys.stdin.isatty():  # on a terminal, Abort means that the user pressed Ctrl-C
            raise
        return False
