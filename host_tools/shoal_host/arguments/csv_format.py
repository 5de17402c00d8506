"""The options of every command that writes CSV."""

from __future__ import annotations

from typing import Final

import click

bom_option: Final = click.option(
    "--bom",
    is_flag=True,
    help="Begin a CSV table with the byte-order mark that Excel needs to read it as UTF-8.",
)
