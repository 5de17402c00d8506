"""`shoal keys`: make and rotate the keys that sign updates."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click

from shoal_host.arguments.options import json_option
from shoal_host.image.certificates import ROLES, Role
from shoal_host.image.keys import create_keys, key_file, read_certificates, rotate_keys
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_json

_EXISTING: Final = click.Path(exists=True, file_okay=False, path_type=Path)


@click.group()
def keys() -> None:
    """Make and rotate the keys that sign updates."""


@keys.command(epilog="\b\nExamples:\n  shoal keys init update-keys")
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@json_option
def init(directory: Path, *, as_json: bool) -> None:
    """Make a root, an intermediate and a release key in a new directory.

    The release key signs bundles, the intermediate key can replace the release key, and the root key can replace any
    key. Git ignores the directory.
    """
    create_keys(directory)
    _show(directory, as_json=as_json)
    if not as_json:
        note("Back up the directory, then move the root key off this machine.")
        note(one_line(f"Next: shoal image build --board BOARD --keys {directory}"))


@keys.command(epilog="\b\nExamples:\n  shoal keys show update-keys")
@click.argument("directory", type=_EXISTING)
@json_option
def show(directory: Path, *, as_json: bool) -> None:
    """Show the key fingerprints, and which private keys are present."""
    _show(directory, as_json=as_json)


@keys.command(epilog="\b\nExamples:\n  shoal keys rotate release update-keys")
@click.argument("role", type=click.Choice(ROLES))
@click.argument("directory", type=_EXISTING)
@json_option
def rotate(role: Role, directory: Path, *, as_json: bool) -> None:
    """Replace a key, and the keys that depend on it in the signing chain.

    Replacing the release key needs the intermediate key. Replacing any other key needs the root key. Boards accept the
    new keys at once. A board refuses the old keys once it runs an image that was built after the rotation.
    """
    rotate_keys(directory, role)
    _show(directory, as_json=as_json)
    if not as_json:
        note("Back up the directory again, and keep the root key off this machine.")
        note(
            one_line(
                f"Until a board is updated, it accepts the old keys: build a new image with --keys {directory}"
            )
        )


def _show(directory: Path, *, as_json: bool) -> None:
    certificates = read_certificates(directory)
    shown = {}
    for role in ROLES:
        file = key_file(directory, certificates, role)
        shown[role] = {"id": certificates.key_id(role), "private_key": str(file) if file.exists() else None}
    if as_json:
        print_json(shown)
        return
    for role, key in shown.items():
        click.echo(one_line(f"{role:13} {key['id']}  {key['private_key'] or 'the private key is not here'}"))
