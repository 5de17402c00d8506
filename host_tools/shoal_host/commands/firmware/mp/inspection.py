"""`shoal mp list` and `logs`: inspect microcontrollers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import click

from shoal.base.portable.machine import IS_POSIX
from shoal.errors import ShoalError
from shoal.features.devices.views import RegisteredDevice
from shoal.model.time.event_time import FIRST_US, LAST_US
from shoal_host.arguments.options import Target, json_option, target_options
from shoal_host.commands.firmware.mp.options import explaining_extras
from shoal_host.mp.logs import BadRecord, LoggedEvent, read_log
from shoal_host.mp.registry import registered_devices
from shoal_host.mp.serial_device import serial_ports
from shoal_host.terminal.exits import advice, exit_code, json_document, one_line, visible
from shoal_host.terminal.output import local_time, note, print_json, print_table
from shoal_host.terminal.progress import steps

T = TypeVar("T")


@click.command("list", epilog="\b\nExamples:\n  shoal mp list")
@target_options
def list_(target: Target, *, as_json: bool) -> None:
    """List the USB serial ports and the registered devices.

    If one of the lists is unavailable, the other is still shown. The version and last contact of a device are those
    that the responding node has seen since it started. The last error includes the latest stored failure of each kind.
    """
    errors: dict[str, ShoalError] = {}

    def attempt(what: str, find: Callable[[], T]) -> T | None:
        try:
            with steps(quiet=True) as step, explaining_extras():
                step(f"looking for {what}")
                return find()
        except ShoalError as error:
            errors[what] = error
            return None

    ports = attempt("ports", serial_ports)
    devices = attempt("devices", lambda: registered_devices(target))
    reasons = {what: "; ".join(filter(None, (str(error), advice(error)))) for what, error in errors.items()}
    if as_json:
        print_json({"ports": ports, "devices": devices, "errors": reasons})
    else:
        _print_lists(ports, devices)
        for what, reason in reasons.items():
            note(one_line(f"The {what} cannot be listed: {reason}"))
    if ports is None and devices is None:
        click.get_current_context().exit(exit_code(errors["devices"]))


def _print_lists(ports: list[dict[str, str]] | None, devices: list[RegisteredDevice] | None) -> None:
    if ports:
        print_table(("port", "description"), [(port["port"], port["description"]) for port in ports])
        click.echo()
    elif ports is not None:
        note("No USB serial port is connected.")
    if devices:
        print_table(
            ("device", "target", "key", "version", "last seen", "address", "last error"), map(_row, devices)
        )
        if not all(device.has_key for device in devices):
            note("Register the missing device keys again with `shoal mp provision --all`.")
    elif devices is not None:
        note("No device is registered: add one with `shoal mp provision NAME`.")


def _row(device: RegisteredDevice) -> tuple[object, ...]:
    key = "rotating" if device.rotating else "ok" if device.has_key else "missing"
    return (
        device.name,
        device.target,
        key,
        device.version,
        device.last_seen,
        device.address,
        device.last_error,
    )


@click.command(epilog="\b\nExamples:\n  shoal mp logs /dev/ttyUSB0\n  shoal mp logs flash.bin --json")
@click.argument(
    "source", type=click.Path(exists=IS_POSIX, readable=False, path_type=Path)
)  # On Windows the path need not exist, because a port such as COM10 is not a file.
@json_option
def logs(source: Path, *, as_json: bool) -> None:
    """Show the events in the flash log of a device.

    SOURCE is a serial port, a raw image of the flash, or a directory written by `shoal mp deploy --folder`. A device
    on a serial port is interrupted and then restarted. The oldest events shown may have been delivered already. With
    --json, each record is one line.
    """
    with steps(quiet=True) as step:
        records = read_log(source, step)
    for record in records:
        if as_json:
            print_json(record)
        else:
            click.echo(one_line(f"{record.seq}  {_describe(record)}"))


def _describe(record: LoggedEvent | BadRecord) -> str:
    if isinstance(record, BadRecord):
        return f"{record.error}  {record.data_base64.hex()}".rstrip()
    dated = record.time_quality != "unknown" and FIRST_US <= record.time_ms * 1000 <= LAST_US
    when = local_time(record.time_ms * 1000) if dated else f"clock at {record.time_ms} ms"
    if record.time_quality == "estimated":
        when += " (estimated)"
    names = [visible(name) for name in (record.stream_id, record.event_type) if name]
    return "  ".join((when, *names, json_document(record.data).decode()))
