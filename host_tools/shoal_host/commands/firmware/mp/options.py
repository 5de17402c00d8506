"""Options shared by the `shoal mp` commands, and the error for a missing optional package."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import click

from shoal.base.extras import install_command
from shoal.features.devices.wire import NAME_PATTERN
from shoal_host.terminal.exits import USAGE, Failure

_EXTRAS: Final = {"esptool": "esp", "littlefs": "mp", "mpremote": "mp", "mpy_cross": "mp", "serial": "mp"}


class ShortName(click.ParamType[str]):
    """The name of a device or a release target, restricted so that it is safe in URLs and file names."""

    name = "NAME"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not re.fullmatch(NAME_PATTERN, value):
            self.fail(
                "use up to 32 letters, digits, '_', '.' or '-', beginning with a letter or digit",
                param,
                ctx,
            )
        return str(value)


SHORT_NAME: Final = ShortName()

mp_dir_option: Final = click.option(
    "--mp-dir",
    type=click.Path(file_okay=False, path_type=Path),
    default="./shoal-mp",
    show_default=True,
    help="The directory with the devices' keys and settings, and the key that signs releases.",
)
port_option: Final = click.option(
    "--port",
    type=click.Path(readable=False, path_type=Path),
    metavar="PORT",
    help="The device's serial port, as `shoal mp list` shows it.",
)


@contextmanager
def explaining_extras() -> Iterator[None]:
    """Turn the failed import of an optional package into a Failure that says how to install the package."""
    try:
        yield
    except ModuleNotFoundError as error:
        module = (error.name or "").partition(".")[0]
        if module not in _EXTRAS:
            raise
        raise Failure(
            f"the module {module} is missing. Run: {install_command(_EXTRAS[module])}", USAGE
        ) from error
