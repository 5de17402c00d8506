"""`shoal app`: the user's own program on a board."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from shoal.firmware.device import DeviceStatus, Install
from shoal.system.scratch import scratch_directory
from shoal_host.admin.app_archive import pack, require_program
from shoal_host.admin.device_client import DeviceClient, with_device
from shoal_host.admin.device_output import describe_service, print_log
from shoal_host.arguments.amounts import DurationIn
from shoal_host.arguments.options import Target, target_options
from shoal_host.terminal.exits import Failure, one_line
from shoal_host.terminal.output import note, print_json, print_result
from shoal_host.terminal.progress import ProgressBar


@click.group()
def app() -> None:
    """Run your own program on a board.

    The board has to run shoal's firmware image, and the token needs the role admin.
    """


@app.command(
    epilog="\b\nExamples:\n  shoal app push device/examples/thermostat --url https://barn.local:4589\n"
)
@click.argument("directory", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--watch",
    "watch_s",
    type=DurationIn("s", 2, 3600),
    default=10,
    show_default=True,
    metavar="SECONDS",
    help="How long to wait before checking that the program is still running.",
)
@target_options
def push(*, directory: Path, watch_s: float, target: Target, as_json: bool) -> None:
    """Replace the program with the one in DIRECTORY.

    DIRECTORY has a main.py, or an executable file named run. The packages in its requirements.txt are sent too;
    .git and virtual environments are not. If the program exits, its log is shown and the exit code is 1.
    """
    require_program(directory)

    async def install(client: DeviceClient) -> DeviceStatus:
        sha256 = await _upload(client, directory)
        cursor = (await client.log("app")).cursor
        await client.change("POST", "/app", Install(sha256))
        if not as_json:
            note(f"Installed. Checking in {watch_s:g} s that the program is still running.")
        await asyncio.sleep(watch_s)
        found = await client.status()
        service = found.system.services.get("app")
        if service is None:
            raise Failure(
                "the program is installed, but the board has not started it: see `shoal device status`",
                outcome="applied",
            )
        if service.last_exit is not None:
            log = (await client.log("app", cursor)).text
            if not as_json:
                note(log.removesuffix("\n"))
            raise Failure(
                f"the program ended ({service.last_exit}), and the board will keep restarting it: "
                "push a corrected one, or use `shoal app remove`",
                outcome="applied",
                log=log,
            )
        return found

    _print_status(with_device(target, install), as_json=as_json)


async def _upload(client: DeviceClient, directory: Path) -> str:
    python = (await client.require_release()).python
    place = await asyncio.to_thread(scratch_directory)
    with TemporaryDirectory(dir=place) as scratch, ProgressBar("uploading", in_bytes=True) as work:
        try:
            archive = await asyncio.to_thread(pack, directory, python, Path(scratch))
        except OSError as error:
            if error.errno == errno.ENOSPC:
                error.filename = str(place)
            raise
        return await client.upload("/apps", archive, lambda done, _total: work.advance(done - work.done))


def _print_status(found: DeviceStatus, *, as_json: bool) -> None:
    service = found.system.services.get("app")
    if as_json:
        print_json({"sha256": found.app, "service": service})
    elif found.app is None:
        click.echo("The board has no program; `shoal app push DIRECTORY` installs one.")
    else:
        click.echo(
            one_line(f"The program {found.app[:12]} on {found.system.name} is {describe_service(service)}.")
        )


@app.command(epilog="\b\nExamples:\n  shoal app status --url https://barn.local:4589\n")
@target_options
def status(*, target: Target, as_json: bool) -> None:
    """Show whether the program is running."""
    _print_status(with_device(target, DeviceClient.require_release), as_json=as_json)


@app.command(epilog="\b\nExamples:\n  shoal app logs --follow --url https://barn.local:4589\n")
@click.option("--follow", "-f", is_flag=True, help="Keep printing new output until Ctrl-C.")
@target_options
def logs(*, follow: bool, target: Target, as_json: bool) -> None:
    """Show the recent output of the program."""
    with_device(target, DeviceClient.require_release)
    with_device(target, lambda client: print_log(client, "app", follow=follow, as_json=as_json))


@app.command(epilog="\b\nExamples:\n  shoal app remove --url https://barn.local:4589\n")
@click.option("--home", is_flag=True, help="Also delete the files in the program's home directory.")
@target_options
def remove(*, home: bool, target: Target, as_json: bool) -> None:
    """Stop and remove the board's user program. Its events are kept."""
    with_device(target, DeviceClient.require_release)
    with_device(target, lambda client: client.change("DELETE", "/app", home=str(home).lower()))
    print_result({"removed": True}, "The board has no program now.", as_json=as_json)
