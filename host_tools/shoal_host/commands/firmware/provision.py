"""`shoal provision`: writes a board's settings and keys to its SD card."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

import click
from msgspec.structs import asdict, replace

from shoal.firmware.blocks import Card, read_record
from shoal.firmware.provisioning import Credentials, Provisioning
from shoal_host.arguments.options import ca_dir_option, json_option
from shoal_host.cards.contents import has_booted, partition_tables
from shoal_host.cards.next_steps import (
    client_variables,
    print_next_steps,
    warn_of_old_firmware,
    warn_of_remaining_access,
)
from shoal_host.cards.provisioner import BoardRecords, Provisioner
from shoal_host.cards.settings_file import SettingsFile, read_settings
from shoal_host.cards.targets import examine, open_target
from shoal_host.cards.writing import write_verified
from shoal_host.image.card_image import read_manifest
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure
from shoal_host.terminal.output import print_json

_FILE = click.Path(exists=True, dir_okay=False, readable=False, path_type=Path)


@click.command(
    epilog="\b\nExamples:\n  shoal provision /dev/sdX --node-id barn\n  shoal provision /dev/sdX barn.toml"
)
@click.argument("card", type=_FILE)
@click.argument("file", type=_FILE, required=False)
@click.option("--node-id", metavar="NAME", help="The board's name; by default the name already on the card.")
@click.option("--time-zone", metavar="ZONE", help="The board's time zone, such as Europe/Berlin.")
@click.option("--ssh-key", type=_FILE, help="A file with a public key for logging in as root.")
@click.option(
    "--new-credentials",
    is_flag=True,
    help="Replace all keys and tokens of a single board, and keep its events. Without FILE, its settings stay too.",
)
@ca_dir_option
@json_option
def provision(
    card: Path,
    file: Path | None,
    *,
    node_id: str | None,
    time_zone: str | None,
    ssh_key: Path | None,
    new_credentials: bool,
    ca_dir: Path,
    as_json: bool,
) -> None:
    """Write a board's name, network settings and keys on a card or into an image.

    The settings in FILE (TOML) and the options replace all earlier settings. Without FILE, a card that would lose a
    setting is refused. A card that has been in use keeps its events, its identity and its tokens. The cluster's keys
    are kept in --ca-dir, and created if they are missing.
    """
    settings = read_settings(file) if file else SettingsFile()
    if time_zone is not None:
        settings = replace(settings, time_zone=time_zone)
    if ssh_key is not None:
        settings = replace(settings, ssh_keys=(*settings.ssh_keys, str(ssh_key.absolute())))
    provisioner = Provisioner(settings, file.parent if file else Path(), ca_dir)
    disk = examine(card)
    if disk is None:  # check that the file is an image before `open_target` changes its permissions
        read_manifest(card_layout(), card)
    with open_target(card, disk) as target:
        manifest = read_manifest(card_layout(), card)
        partition_tables(card_layout(), target, card)
        options = [name for name, value in (("time_zone", time_zone), ("ssh_keys", ssh_key)) if value]
        records = _records(
            provisioner, target, node_id, options, has_file=file is not None, renews=new_credentials
        )
        for offset, content in records.pieces().items():
            write_verified(target, {offset: content})
    provisioner.written(records)
    warn_of_old_firmware(manifest.release)
    if new_credentials and records.provisioning.new_owner:
        warn_of_remaining_access(records)
    if as_json:
        print_json(
            {
                "target": str(card),
                "node_id": records.provisioning.node_id,
                "environment": client_variables(provisioner, records),
            }
        )
    else:
        print_next_steps(provisioner, [records])


def _records(
    provisioner: Provisioner,
    card: Card,
    node_id: str | None,
    options: Collection[str],
    *,
    has_file: bool,
    renews: bool,
) -> BoardRecords:
    block = card_layout().blocks["provisioning"]
    # The block holds only zeros if the card has never been provisioned.
    if not any(card.read(block.offset, block.size)):
        return provisioner.new_cards(provisioner.select([node_id] if node_id else [], 1))[0]
    try:
        previous = read_record(card, block, Provisioning)
    except ValueError:
        previous = None  # a damaged record is treated as missing, and is written again
    if previous is not None:
        if node_id not in {None, previous.node_id}:
            raise Failure(
                f"this is the card of {previous.node_id}: leave --node-id out, "
                "or erase the card with `shoal flash`",
                USAGE,
            )
        node_id = previous.node_id
    if node_id is None:
        raise Failure("the settings on this card are damaged: give the board's name with --node-id", DAMAGED)
    board = provisioner.select([node_id], 1)[0]
    if renews:
        return provisioner.new_credentials(board, previous, keeps_settings=not has_file)
    records = provisioner.same_card(board, previous, _pending(card))
    if previous is not None and not has_file:
        _refuse_losses(previous, records.provisioning, options)
    return records


def _refuse_losses(previous: Provisioning, new: Provisioning, options: Collection[str]) -> None:
    """Raise Failure if a setting changes, other than those that the user has given as `options`."""
    lost = [name for name, value in asdict(previous).items() if value != getattr(new, name)]
    lost = [name for name in lost if name not in {"shoald", *options}]
    lost += [name for name, value in previous.shoald.items() if value != new.shoald.get(name)]
    if lost:
        raise Failure(
            f"the board would lose its settings {', '.join(lost)}: pass its provisioning file, "
            "or an empty file to reset them",
            USAGE,
        )


def _pending(card: Card) -> Credentials:
    """Return the keys and tokens on `card` that the board has not imported yet."""
    try:
        pending = read_record(card, card_layout().blocks["credentials"], Credentials)
    except ValueError:
        # An interrupted write damaged the credentials record. That is harmless if the board has booted, because the
        # board has then copied its keys to the data partition.
        pending = None
    if pending is None and not has_booted(card_layout(), card):
        raise Failure(
            "the keys on this card are damaged. The card holds no events yet: write it again with `shoal flash`",
            DAMAGED,
        )
    return pending or Credentials()
