"""`shoal mp deploy` and `image`: install shoal's client and an application on a microcontroller."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

import click

from shoal_host.arguments.options import examples, json_option
from shoal_host.commands.firmware.mp.options import SHORT_NAME, mp_dir_option, port_option
from shoal_host.mp.addresses import LOOPBACK_ADVICE, has_loopback
from shoal_host.mp.deployment import (
    check_micropython,
    compiler_bytecode_version,
    deploy_to,
    initial_files,
    read_program,
)
from shoal_host.mp.device_files import Folder
from shoal_host.mp.images import BOARDS, as_uf2, build_image
from shoal_host.mp.releases import confirm_application
from shoal_host.mp.serial_device import serial_device
from shoal_host.mp.settings import SETTINGS_FILE, load_settings
from shoal_host.terminal.atomic_file import new_file
from shoal_host.terminal.exits import USAGE, Failure, one_line
from shoal_host.terminal.output import note, print_json
from shoal_host.terminal.progress import steps
from shoal_host.terminal.risks import warning_of

_yes: Final = click.option("--yes", is_flag=True, help="Use the program although it calls machine.deepsleep.")
_APP_DIR: Final = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command(
    epilog=examples(
        "shoal mp deploy barn device/examples/temperature --port /dev/ttyUSB0",
        "shoal mp deploy barn device/examples/temperature --folder barn",
    )
)
@click.argument("name", type=SHORT_NAME)
@click.argument("app_dir", type=_APP_DIR)
@port_option
@click.option(
    "--folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="A directory for MicroPython's unix port to run in.",
)
@click.option(
    "--rename",
    is_flag=True,
    help="Accept a device that has another name. Events still in its log are then sent under NAME.",
)
@_yes
@mp_dir_option
@json_option
def deploy(
    name: str,
    app_dir: Path,
    *,
    port: Path | None,
    folder: Path | None,
    rename: bool,
    yes: bool,
    mp_dir: Path,
    as_json: bool,
) -> None:
    """Copy the client, settings and application to a device.

    A device has two slots for applications. APP_DIR is copied to the idle slot, which becomes active once every file
    is verified. The device keeps its event log, and its key if the key was rotated. Files are compiled if the
    MicroPython on --port can load them. The device needs MicroPython 1.22 or later.
    """
    settings = load_settings(mp_dir, name)
    program = read_program(app_dir, compiled=False)  # validate before interrupting the device
    warnings = confirm_application(app_dir, yes=yes)
    compiled = False
    retries = 0
    with warning_of(warnings, as_json=as_json), steps(quiet=as_json or port is None) as step:
        if port and not folder:
            step("connecting")
            with serial_device(port) as device:
                device.wait_until_awake(step)
                check_micropython(device.micropython_version())
                if compiled := device.bytecode_version() == compiler_bytecode_version():
                    program = read_program(app_dir, compiled=True)
                slot = deploy_to(device, settings, program, step, rename=rename)
            retries = device.retries
        elif folder and not port:
            _check_folder(folder, mp_dir)
            files = Folder(folder)
            slot = deploy_to(files, settings, program, step, rename=rename)
            files.write(".gitignore", b"*\n")  # the folder contains the device's secret key
        else:
            raise click.UsageError("pass either --port (see `shoal mp list`) or --folder")
    if as_json:
        print_json({"name": name, "slot": slot, "compiled": compiled, "retries": retries})
        return
    click.echo(f"deployed to slot {slot} of {name}, as {'.mpy' if compiled else '.py'} files")
    if folder:
        note(one_line(f"Next: cd {shlex.quote(str(folder))} && while micropython main.py; do :; done"))
    else:
        note(LOOPBACK_ADVICE if has_loopback(settings.urls) else f"Next: shoal tail device-{name}")


def _check_folder(folder: Path, mp_dir: Path) -> None:
    foreign = any(folder.glob("*")) and not (folder / SETTINGS_FILE).exists()
    if foreign or folder.resolve().is_relative_to((mp_dir / "devices").resolve()):
        raise Failure(f"{folder} has other files, which might be overwritten: pass a new directory", USAGE)


@click.command(
    epilog=examples(
        "shoal mp image barn device/examples/temperature barn.uf2 --board pico-w",
        "shoal mp image barn device/examples/temperature barn.bin --board esp32-4mb",
    )
)
@click.argument("name", type=SHORT_NAME)
@click.argument("app_dir", type=_APP_DIR)
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--board", type=click.Choice(list(BOARDS)), required=True, help="The board and the size of its flash."
)
@click.option(
    "--source", is_flag=True, help="Use uncompiled .py files, which any version of MicroPython can load."
)
@_yes
@mp_dir_option
@json_option
def image(
    name: str, app_dir: Path, file: Path, *, board: str, source: bool, yes: bool, mp_dir: Path, as_json: bool
) -> None:
    """Build the whole file system of a new device.

    Writes a littlefs image to FILE, with the same files that `shoal mp deploy` would install. If the name of FILE ends
    in .uf2, the image is in the UF2 format. The image contains the device's key. Writing the image to a device erases
    the device's event log.
    """
    settings = load_settings(mp_dir, name)
    geometry = BOARDS[board]
    is_uf2 = file.suffix.lower() == ".uf2"
    warnings = confirm_application(app_dir, yes=yes)
    with warning_of(warnings, as_json=as_json), steps(quiet=as_json) as step:
        step("building the file system")
        content = build_image(initial_files(settings, read_program(app_dir, compiled=not source)), geometry)
        with new_file(file) as output:
            output.write(as_uf2(content, geometry) if is_uf2 else content)
    if as_json:
        print_json({"name": name, "file": file, "offset": geometry.offset, "bytes": len(content)})
        return
    click.echo(
        one_line(f"{file}: a file system of {len(content):,} bytes for the offset {geometry.offset:#x}")
    )
    if has_loopback(settings.urls):
        note(LOOPBACK_ADVICE)
    elif is_uf2:
        note(one_line(f"Next: shoal mp flash {file} --drive DRIVE"))
    elif geometry.uf2_family is None:
        check = f"import flashbdev; assert flashbdev.bdev.info()[2:4] == ({geometry.offset:#x}, {len(content):#x})"
        write = f"esptool --port PORT write-flash {geometry.offset:#x} {shlex.quote(str(file))}"
        note(one_line(f"Next: mpremote connect PORT exec '{check}' && {write}"))
        note(
            "If mpremote's check fails, the image could overwrite the firmware: "
            "use `shoal mp deploy` instead."
        )
