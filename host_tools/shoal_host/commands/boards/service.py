"""`shoal service`: runs a node and the board agent on this machine as systemd services."""

from __future__ import annotations

import os
from pathlib import Path

import click

from shoal.base.portable.machine import require_linux
from shoal_host.arguments.options import examples
from shoal_host.local.service import (
    DEFAULT_LISTEN,
    Plan,
    plan_install,
    plan_uninstall,
    system_at,
)
from shoal_host.local.service_python import require_usable, this_installation
from shoal_host.terminal.output import print_status

_dry_run_option = click.option("--dry-run", is_flag=True, help="Show the steps, and change nothing.")
_root_option = click.option(
    "--root",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    default="/",
    metavar="DIR",
    help="Change the system below this directory instead, and start or stop nothing.",
)


@click.group()
def service() -> None:
    """Run a node on this machine as a systemd service.

    Use this on a system that you already have, such as Raspberry Pi OS. The commands need sudo.
    """


@service.command(
    epilog=examples(
        "shoal service install --dry-run",
        "sudo shoal service install",
        "sudo shoal service install --listen 127.0.0.1:4589",
    )
)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help=f"Address of the node. Default: the address of the existing installation, or else {DEFAULT_LISTEN}.",
)
@_dry_run_option
@_root_option
def install(*, listen: str | None, dry_run: bool, root: Path) -> None:
    """Install and start the node and the board agent.

    This creates the user shoal, the data directory /var/lib/shoal, a certificate for HTTPS and an admin token, which is
    shown only once.

    Run it again after an upgrade: it keeps the data, the settings and the tokens, and restarts both services.

    If /etc/shoal/shoald.env or its SHOAL_CONFIG file names directories for backups, archives or data, the command lets
    the node write to them. Run it again after you have added one.
    """
    require_linux("a systemd service")
    installation = this_installation()
    require_usable(installation)
    _execute(plan_install(system_at(root, dry_run=dry_run), installation, listen), dry_run=dry_run)


@service.command(epilog=examples("shoal service uninstall --dry-run", "sudo shoal service uninstall"))
@_dry_run_option
@_root_option
def uninstall(*, dry_run: bool, root: Path) -> None:
    """Stop and remove the services, but keep the data.

    The events, tokens, settings and system user are kept, so a later installation can use them again.
    """
    _execute(plan_uninstall(system_at(root, dry_run=dry_run)), dry_run=dry_run)


def _execute(plan: Plan, *, dry_run: bool) -> None:
    umask = os.umask(0o022)  # sudo passes on the user's umask, which may hide /etc/shoal from the service
    try:
        for step in plan.steps:
            print_status(f"would {step.description}" if dry_run else step.description)
            if not dry_run:
                step.apply()
    finally:
        os.umask(umask)
    print_status("This was a dry run: nothing was changed." if dry_run else "\n".join(plan.summary))
