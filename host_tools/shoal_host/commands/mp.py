"""`shoal mp`: the commands for microcontrollers."""

from __future__ import annotations

import click


@click.group()
def mp() -> None:
    """Set up and update microcontrollers that run MicroPython."""
