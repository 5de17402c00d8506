"""What the commands of `shoal mp` share."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click

from shoal.devices.wire import NAME_PATTERN


class ShortName(click.ParamType[str]):
    """The name of a device or a target. It is safe as a part of a URL and as the name of a file."""

    name = "NAME"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not re.fullmatch(NAME_PATTERN, value):
            self.fail(
                "write up to 32 letters, digits, '_', '.' or '-', beginning with a letter or digit",
                param,
                ctx,
            )
        return str(value)


SHORT_NAME: Final = ShortName()


def mp_dir_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --mp-dir; the command gets `mp_dir`."""
    option = click.option(
        "--mp-dir",
        type=click.Path(file_okay=False, path_type=Path),
        default="./shoal-mp",
        show_default=True,
        help="The directory with the devices' keys and settings, and the key that signs releases.",
    )
    return option(command)


def port_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --port; the command gets `port`."""
    option = click.option(
        "--port",
        type=click.Path(readable=False, path_type=Path),
        metavar="PORT",
        help="The device's serial port, as `shoal mp list` shows it.",
    )
    return option(command)
