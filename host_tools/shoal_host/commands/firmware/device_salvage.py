"""`shoal device salvage`: has a board salvage its own data directory."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click
import msgspec

from shoal.errors import NotFound
from shoal.firmware.device import SALVAGE_BACKUPS, SalvageStatus, StartSalvage
from shoal.observe.advice import advise
from shoal.observe.incidents import Salvaged, Setup
from shoal.security.tokens import token_id
from shoal_host.admin.board_job import BoardJob, Show
from shoal_host.admin.device_client import DeviceClient, with_device
from shoal_host.admin.salvage_output import (
    backups_option,
    explaining_failure,
    report_lines,
    showing_progress,
)
from shoal_host.arguments.options import Target, examples, target_options
from shoal_host.terminal.exits import DAMAGED, Failure, exiting_with
from shoal_host.terminal.output import note, print_result

_AGAIN: Final = (
    "a salvage that has begun continues on the board, and `shoal device salvage --report` shows its result"
)


@click.command(
    epilog=examples(
        "shoal device salvage --url https://barn.local:4589",
        "shoal device salvage --url https://barn.local:4592 --backup monday.shoal",
        "shoal device salvage --url https://barn.local:4589 --report",
    )
)
@backups_option("on this computer")
@click.option(
    "--alone", is_flag=True, help="Salvage a member of a cluster whose other boards are lost for good."
)
@click.option(
    "--report", is_flag=True, help="Start nothing, but wait for the latest salvage and show its result."
)
@click.option("--delete-damaged", is_flag=True, help="Only delete what a salvage or a restore has set aside.")
@target_options
def salvage(
    *,
    backups: tuple[Path, ...],
    alone: bool,
    report: bool,
    delete_damaged: bool,
    target: Target,
    as_json: bool,
) -> None:
    """Replace a board's damaged data with what can still be read.

    The board stops its node, does what `shoal salvage` does, and starts the node on the result. It keeps its keys,
    its settings, its program and the damaged directory, so the card needs free space of twice the size of the data. The
    salvage continues after a lost connection or a power cut. If the node does not run, use the repair port, 4592.

    If the access tokens have to be dropped, the token of this command stays valid.

    The report, --json and the exit code are those of `shoal salvage`: 0 if nothing was lost, and 7 if something was or
    may have been lost. The JSON document has "store_ready" instead of "data_dir".
    """
    if report + delete_damaged + bool(backups or alone) > 1:
        raise click.UsageError("--report and --delete-damaged start no salvage, so use each by itself")
    if len(backups) > SALVAGE_BACKUPS:
        raise click.UsageError(f"a board takes at most {SALVAGE_BACKUPS} backups")
    if delete_damaged:
        with_device(target, _delete_damaged)
        print_result({"deleted": True}, "The board has no damaged directory now.", as_json=as_json)
        return
    request = (
        None if report else StartSalvage(secrets.token_hex(8), token_id(target.token or ""), alone=alone)
    )
    with explaining_failure(after_ctrl_c=_AGAIN), showing_progress(quiet=as_json) as show:
        found, ready = with_device(target, lambda client: _salvage(client, request, backups, show))
    _print_report(found, ready=ready, as_json=as_json)


async def _salvage(
    client: DeviceClient, request: StartSalvage | None, backups: Sequence[Path], show: Show
) -> tuple[SalvageStatus, bool]:
    """Send `request` unless it is None. Return the finished salvage, and whether the node has started afterwards."""
    status = await _first_status(client)
    board = BoardJob(client, status, show, _AGAIN)
    # The uploaded files by their SHA-256, which is the only name that the board has for them.
    names = {}
    if request is not None:
        # Ask before the uploads, which may take long.
        await client.change("POST", "/salvage", msgspec.structs.replace(request, check_only=True))
        for file in backups:
            names[await board.upload(file, str(file))] = file
        order = msgspec.structs.replace(request, backups=tuple(names))
        await board.ask(lambda each: each.change("POST", "/salvage", order))
    elif status.state == "none":
        raise NotFound("the board has no report: `shoal device salvage` starts a salvage")
    status = await board.result("/salvage")
    if status.state != "done":
        reason = status.error or "see `shoal device logs salvage`"
        for sha256, file in names.items():
            reason = reason.replace(sha256, f"{sha256[:8]} ({file})")
        raise Failure(f"the salvage failed, and the board has its former data: {reason}")
    return status, await board.node_starts()


async def _first_status(client: DeviceClient) -> SalvageStatus:
    system = (await client.status()).system
    try:
        return await client.get("/salvage", SalvageStatus)
    except NotFound:
        raise Failure(
            f"the firmware of {system.name}, version {system.release.version}, is too old to salvage its data: "
            "update it with `shoal ota push`, or put the card into a Linux computer and run `shoal salvage` there"
        ) from None


async def _delete_damaged(client: DeviceClient) -> None:
    await _first_status(client)
    await client.change("DELETE", "/salvage")


def _print_report(found: SalvageStatus, *, ready: bool, as_json: bool) -> None:
    from shoal.salvage.report import Report

    report = msgspec.convert(found.report, Report)
    document = {"store_ready": ready, "complete": report.complete} | (found.report or {})
    others = "Only the token that started the salvage is still valid."
    with exiting_with(0 if report.complete else DAMAGED):
        print_result(
            document,
            *report_lines(report, without_tokens=others, directory=Path("/data/store")),
            as_json=as_json,
        )
        if not as_json:
            note(
                "The node is running again."
                if ready
                else "The node has not started: see `shoal device status`."
            )
            if any(store.export for store in report.stores):
                note("The export is on the board. Fetch it first: ssh root@BOARD cat FILE > unplaced.jsonl")
            note(f"{advise(Salvaged('/data/store'), Setup(installation='card'))}.")
