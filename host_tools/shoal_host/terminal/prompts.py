"""Questions to the person at the terminal."""

from __future__ import annotations

import sys

import click


def agreed(question: str) -> bool:
    """Ask for confirmation. Input that ends without an answer means no."""
    try:
        return click.confirm(question, err=True)
    except click.Abort:
        if sys.stdin.isatty():  # Ctrl-C
            raise
        return False
