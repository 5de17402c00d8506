"""`shoal device disk`: chooses the USB disk to which a board writes backups and archives."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import click

from shoal.base.amounts import format_size
from shoal.errors import NotFound, Unavailable
from shoal.firmware.device import ApproveDisk, UsbDisks
from shoal_host.admin.device_client import DeviceClient, with_device
from shoal_host.arguments.options import NAME, Target, examples, target_options
from shoal_host.terminal.exits import UNAVAILABLE, Failure
from shoal_host.terminal.output import print_result
from shoal_host.terminal.progress import steps

_RESTART_S: Final = 300.0
_NAMES: Final = {"vfat": "FAT", "exfat": "exFAT", "ext4": "ext4", None: "no usable file system"}


@click.command(
    epilog=examples(
        "shoal device disk --url https://barn.local:4589",
        "shoal device disk --url https://barn.local:4589 --approve 3f9c01d27ab4",
    )
)
@click.option("--approve", type=NAME, metavar="ID", help="Use this disk, instead of any other.")
@click.option("--forget", is_flag=True, help="Stop using the approved disk.")
@target_options
def disk(*, approve: str | None, forget: bool, target: Target, as_json: bool) -> None:
    """List a board's USB disks, or approve one for backups.

    The board writes only to the approved disk, which needs ext4, exFAT or FAT and keeps its files. Backups go to its
    folder shoal/backups, and the archive `usb` is shoal/archive. The first approval and --forget restart the node.
    """
    if approve and forget:
        raise click.UsageError("give either --approve or --forget")
    with steps(quiet=as_json) as show:
        if approve or forget:
            show("changing the board's disk")
        found = with_device(target, lambda client: _choose(client, approve, forget=forget))
    print_result(found, *_lines(found), as_json=as_json)


async def _choose(client: DeviceClient, approve: str | None, *, forget: bool) -> UsbDisks:
    system = (await client.status()).system
    try:
        before = await client.get("/disk", UsbDisks)
    except NotFound:
        raise Failure(
            f"the firmware of {system.name} is too old for USB disks: update it with `shoal ota push`"
        ) from None
    if approve:
        await client.change("PUT", "/disk", ApproveDisk(approve))
    elif forget:
        await client.change("DELETE", "/disk")
    else:
        return before
    # The node restarts when a disk is approved where none was, or when an approved one is forgotten.
    if system.store_ready and (before.approved is None) != forget:
        await _await_restart(client, system.services["store"].pid)
    return await client.get("/disk", UsbDisks)


async def _await_restart(client: DeviceClient, former_pid: int | None) -> None:
    deadline_s = time.monotonic() + _RESTART_S
    while time.monotonic() < deadline_s:
        with suppress(Unavailable):
            system = (await client.status()).system
            if system.store_ready and (store := system.services.get("store")) and store.pid != former_pid:
                return
        await asyncio.sleep(0.5)
    raise Failure(
        "the disk is changed, but the node has not restarted: see `shoal device status`", UNAVAILABLE
    )


def _lines(found: UsbDisks) -> Iterator[str]:
    for each in found.disks:
        approved = " (approved)" if each.id == found.approved else ""
        yield f"{each.id}{approved}: {format_size(each.size_bytes)}, {_NAMES[each.file_system]}, {each.model}"
    if found.problem:
        yield f"Problem: {found.problem}"
    elif found.approved:
        yield "The approved disk is in use. `shoal status` shows the time of the last backup."
    elif found.disks:
        yield "No disk is approved. For backups, run `shoal device disk --approve ID`."
    else:
        yield "The board has no USB disk. For backups, plug one in, and run this command again."
