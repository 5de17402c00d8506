"""Sends backups to a board that runs the firmware image, and has it replace its data with them."""

from __future__ import annotations

from typing import BinaryIO

import msgspec

from shoal.errors import NotFound, Unreachable
from shoal.firmware.device import Restored, SalvageStatus, StartRestore
from shoal.firmware.status import REPAIR_PORT
from shoal_host.admin.board_job import BoardJob, Show
from shoal_host.admin.device_client import DeviceClient
from shoal_host.terminal.exits import UNAVAILABLE, Failure

AGAIN = "a restore that has begun continues on the board, and it is safe to run the same command again"


async def check_board(client: DeviceClient, request: StartRestore, show: Show) -> str:
    """Wait for any restore that is running, and return the board's name. Raises ShoalError if it would refuse."""
    job = await _job(client, show)
    await job.result("/restore")
    await job.ask(lambda each: each.change("POST", "/restore", request))
    return (await job.ask(DeviceClient.status)).system.name


async def restore_board(
    client: DeviceClient, joined: BinaryIO, request: StartRestore, show: Show
) -> Restored:
    """Restore the files in `joined`, and wait for the node. Raises Failure and ShoalError."""
    job = await _job(client, show)
    request = msgspec.structs.replace(request, sha256=await job.upload(joined, "the backup"))
    await job.ask(lambda each: each.change("POST", "/restore", request))
    status = await job.result("/restore")
    if (status.state, status.id) != ("done", request.id):
        reason = status.error or "see `shoal device logs salvage`"
        raise Failure(f"the restore failed, and the board has its former data: {reason}")
    if not await job.node_starts():
        raise Failure(
            "the data is restored, but the node has not started: see `shoal device status`", UNAVAILABLE
        )
    return msgspec.convert(status.report, Restored)


async def _job(client: DeviceClient, show: Show) -> BoardJob:
    try:
        await client.require_release()
        return BoardJob(client, await client.get("/restore", SalvageStatus), show, AGAIN)
    except Unreachable as error:
        error.add_note(f"during a restore, a board responds only on port {REPAIR_PORT}: use that, or wait")
        raise
    except NotFound:
        raise Failure(
            f"{client.url} is not a shoal card. On any other machine, restore with --service or --data-dir"
        ) from None
