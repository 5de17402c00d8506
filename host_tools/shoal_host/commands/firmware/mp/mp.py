"""`shoal mp`: the commands for microcontrollers."""

from __future__ import annotations

from typing import Any

import click

from shoal.client.releases import any_release
from shoal_host.commands.firmware.mp.deploy import deploy, image
from shoal_host.commands.firmware.mp.flash import flash
from shoal_host.commands.firmware.mp.inspection import list_, logs
from shoal_host.commands.firmware.mp.keys import provision, revoke, rotate
from shoal_host.commands.firmware.mp.options import explaining_extras
from shoal_host.commands.firmware.mp.release import release


class _WithExtras(click.Group):
    def invoke(self, ctx: click.Context) -> Any:
        with explaining_extras():
            return super().invoke(ctx)


@click.group(
    cls=_WithExtras, commands=[deploy, flash, image, list_, logs, provision, release, revoke, rotate]
)
def mp() -> None:
    """Set up and update microcontrollers that run MicroPython.

    A new device needs `flash`, `provision` and `deploy`, in this order.
    """
    click.get_current_context().with_resource(any_release())
