"""`shoal mp release`: offers a new version of an application to microcontrollers."""

from __future__ import annotations

from pathlib import Path

import click
from click.core import ParameterSource

from shoal_host.arguments.options import Target, target_options
from shoal_host.commands.firmware.mp.options import SHORT_NAME, mp_dir_option
from shoal_host.mp.offers import publish_release, withdraw_release
from shoal_host.mp.registry import registered_devices
from shoal_host.mp.releases import application_files, confirm_application
from shoal_host.terminal.output import print_json
from shoal_host.terminal.progress import steps
from shoal_host.terminal.risks import warn_and_ask, warning_of


@click.command(
    epilog="\b\nExamples:\n  shoal mp release device/examples/temperature --target thermometers\n"
    "  shoal mp release device/examples/pulse_counter --target meters --version 7\n"
    "  shoal mp release --withdraw --target meters\n"
)
@click.argument("app_dir", required=False, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--target",
    "release_target",
    type=SHORT_NAME,
    default="default",
    show_default=True,
    help="Offer the release to the devices that were provisioned with this target (group name).",
)
@click.option(
    "--version",
    type=click.IntRange(1, 2**32 - 1),
    metavar="NUMBER",
    help="Version number, higher than all earlier ones; by default the next.",
)
@click.option("--source", is_flag=True, help="Send .py files, which any version of MicroPython can load.")
@click.option("--withdraw", is_flag=True, help="Stop offering the release. Devices that have it keep it.")
@click.option("--yes", is_flag=True, help="Do not ask about several devices, or about machine.deepsleep.")
@mp_dir_option
@target_options
def release(
    *,
    app_dir: Path | None,
    release_target: str,
    version: int | None,
    source: bool,
    withdraw: bool,
    yes: bool,
    mp_dir: Path,
    target: Target,
    as_json: bool,
) -> None:
    """Sign the application in APP_DIR and offer it to devices.

    Each device installs the release when it next contacts a node, and returns to its previous version if the new one
    fails. The outcome is an event in the stream device-NAME. The command asks before it replaces the programs of
    several devices, unless you give --target. Without a terminal, the answer is no.
    """
    if withdraw:
        if version or source:
            raise click.UsageError("--withdraw ends the current offer: leave out --version and --source")
        withdrawn = withdraw_release(target, release_target)
        if as_json:
            print_json({"target": release_target, "version": withdrawn, "withdrawn": True})
        else:
            click.echo(f"Version {withdrawn} is no longer offered. Devices that have installed it keep it.")
        return
    if app_dir is None:
        raise click.UsageError("pass the directory that contains app.py, or use --withdraw")
    warnings = confirm_application(app_dir, yes=yes)
    is_chosen = click.get_current_context().get_parameter_source("release_target") != ParameterSource.DEFAULT
    if not (is_chosen or yes):
        names = [each.name for each in registered_devices(target) if each.target == release_target]
        if len(names) > 1:
            risk = f"without --target, this replaces the programs of {', '.join(names)}"
            warn_and_ask([risk], "Release it to all of them?", yes=yes)
    with warning_of(warnings, as_json=as_json), steps(quiet=as_json) as step:
        step("compiling")
        files = application_files(app_dir, compiled=not source)
        step(f"signing and uploading {sum(map(len, files.values())):,} bytes")
        offer = publish_release(target, mp_dir, files, release_target, version)
    if as_json:
        print_json(offer)
    elif offer.devices:
        click.echo(
            f"Version {offer.version} is offered to devices with the target {offer.target}, and will replace the "
            f"program of {', '.join(offer.devices)}; `shoal mp list` shows the progress."
        )
    else:
        click.echo(
            f"Version {offer.version} is offered, but no device with the target {offer.target} has an older version."
        )
