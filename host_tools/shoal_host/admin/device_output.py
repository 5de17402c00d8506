"""Prints the services and logs of a board."""

from __future__ import annotations

import asyncio

import click

from shoal.base.text import escape_lines
from shoal.firmware.status import ServiceStatus
from shoal_host.admin.device_client import DeviceClient
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_json


def describe_service(service: ServiceStatus | None) -> str:
    """The state of a service in a few words."""
    if service is None:
        return "not started"
    state = "waiting to restart" if service.pid is None else "running"
    if service.last_exit is None:
        return state
    return one_line(f"{state} (starts: {service.starts}, last exit: {service.last_exit})")


async def print_log(client: DeviceClient, service: str, *, follow: bool, as_json: bool) -> None:
    """Print a service's log. With `follow`, keep printing new output until cancelled."""
    cursor = None
    while True:
        log = await client.log(service, cursor)
        if not as_json:
            if log.skipped:
                note("some output may be missing here: the board keeps only the end of a log")
            click.echo(escape_lines(log.text), nl=False)
        elif log.text or not follow:
            print_json(log)
        if not follow:
            return
        cursor = log.cursor
        await asyncio.sleep(0.5)
