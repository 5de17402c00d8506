"""`shoal flash`: write an image to cards."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from shoal.base.amounts import format_size
from shoal_host.arguments.options import ca_dir_option, json_option
from shoal_host.cards.contents import Sectors, image_pieces
from shoal_host.cards.disks import Disk, writable_disks
from shoal_host.cards.next_steps import client_variables, print_next_steps, warn_of_old_firmware
from shoal_host.cards.provisioner import BoardRecords, Provisioner
from shoal_host.cards.settings_file import read_settings
from shoal_host.cards.targets import examine, open_target, require_linux
from shoal_host.cards.writing import check_size, write_card
from shoal_host.image.card_image import read_manifest
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import USAGE, Failure, Interrupted, one_line
from shoal_host.terminal.output import note, print_json
from shoal_host.terminal.progress import ProgressBar
from shoal_host.terminal.prompts import ask_yes_no

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command(
    epilog="\b\nExamples:\n  shoal flash\n  shoal flash build/rpi4.img /dev/sdX --provision barn.toml --count 3"
)
@click.argument("image", type=_FILE, required=False)
@click.argument(
    "devices",
    metavar="[DEVICE]...",
    nargs=-1,
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
)
@click.option("--provision", "file", type=_FILE, help="A TOML file with the boards' settings.")
@click.option("--count", type=click.IntRange(1, 99), help="How many cards to write, with --provision.")
@click.option(
    "--node-id",
    "node_ids",
    metavar="NAME",
    multiple=True,
    help="The board name (node id) to put on a card. Give it once for each card.",
)
@click.option("--yes", is_flag=True, help="Do not ask before erasing a card or file.")
@click.option(
    "--any-disk", is_flag=True, help="Skip the extra confirmation for a fixed disk or a disk over 256 GiB."
)
@ca_dir_option
@json_option
def flash(
    image: Path | None,
    devices: tuple[Path, ...],
    *,
    file: Path | None,
    count: int | None,
    node_ids: tuple[str, ...],
    yes: bool,
    any_disk: bool,
    ca_dir: Path,
    as_json: bool,
) -> None:
    """Write an image to SD cards, and verify them. Without arguments, list the disks that could be written.

    A DEVICE is a whole disk or an image file. With --count and one DEVICE, you are asked to swap the cards in that
    reader; if DEVICE is a file, numbered files are written. Disks that are mounted or otherwise in use are
    always refused.
    """
    if image is None and file is None:
        _list_disks(as_json=as_json)
        return
    if image is None or not devices:
        raise click.UsageError("pass an IMAGE and a DEVICE; `shoal flash` alone lists the devices")
    paths = _paths(image, devices, count or max(len(devices), len(node_ids)))
    if file is None and (len(paths) > 1 or node_ids):
        raise click.UsageError("add --provision FILE, so that each card gets its own name and keys")
    # `pieces` maps offsets on the card to the bytes to write there. *Provisioning* gives a card one board's name,
    # settings and keys, by replacing the pieces of a few *blocks*, which are areas at fixed offsets.
    pieces = image_pieces(card_layout(), image)
    if file is None:
        card = _write(paths[0], _confirm(paths[0], yes=yes, any_disk=any_disk), pieces, quiet=as_json)
        # The provisioning block holds only zeros until the image is provisioned.
        provisioned = any(pieces[card_layout().blocks["provisioning"].offset])
        if as_json:
            print_json({"cards": [card], "provisioned": provisioned, "environment": {}})
        elif provisioned:
            note("The image contains one board's name and keys: do not write it to a second card.")
        else:
            note(
                one_line(
                    f"The board starts no store until it is provisioned. Next: shoal provision {paths[0]}"
                )
            )
        return
    provisioner = Provisioner(read_settings(file), file.parent, ca_dir)
    boards = provisioner.new_cards(provisioner.select(node_ids, len(paths)))
    cards = []
    warn_of_old_firmware(read_manifest(card_layout(), image).release)
    for done, (path, board) in enumerate(zip(paths, boards, strict=True)):
        try:
            if path in paths[:done]:
                _swap(path, board, boards[:done])
            card = _write(
                path, _confirm(path, yes=yes, any_disk=any_disk), pieces | board.pieces(), quiet=as_json
            )
        except Failure as error:
            if done:
                rest = " ".join(f"--node-id {each.provisioning.node_id}" for each in boards[done:])
                error.add_note(
                    f"to write only the remaining cards, run the command again with {rest} instead of --count"
                )
            raise
        provisioner.written(board)
        cards.append(card | {"node_id": board.provisioning.node_id})
    if as_json:
        environment = client_variables(provisioner, boards[0])
        print_json({"cards": cards, "provisioned": True, "environment": environment})
    else:
        print_next_steps(provisioner, boards)


def _list_disks(*, as_json: bool) -> None:
    # The path is the root below which these functions look for /sys.
    require_linux(Path("/"))
    disks = writable_disks(Path("/"))
    if as_json:
        print_json({"disks": [disk._asdict() for disk in disks]})
        return
    for disk in disks:
        # `doubt` says why a disk may not be an SD card, such as "is larger than most cards".
        click.echo(one_line(f"{disk} {disk.doubt or 'is removable'}"))
    note("If your card is not listed, insert it, and unmount it if your desktop has mounted it.")


def _paths(image: Path, devices: Sequence[Path], count: int) -> list[Path]:
    """Return the device or file to write for each card. All paths are validated before any card is written."""
    if len(devices) not in {1, count} or len({path.resolve() for path in devices}) < len(devices):
        raise click.UsageError("pass one DEVICE for all cards, or a different DEVICE for each card")
    paths = list(devices)
    first = devices[0]
    if len(devices) < count:
        # `examine` returns None for an image file. Files are numbered, whereas a reader takes one card after another.
        paths = (
            [first] * count
            if examine(first)
            else [first.with_stem(f"{first.stem}-{number + 1}") for number in range(count)]
        )
    for path in paths:
        if path.exists() and path.samefile(image):
            raise Failure(f"{path} is the image itself: choose another file", USAGE)
        # This raises Failure if writing is unsafe, as for a mounted disk.
        examine(path)
    return paths


def _confirm(path: Path, *, yes: bool, any_disk: bool) -> Disk | None:
    disk = examine(path)
    if disk is not None:
        check_size(disk.size, card_layout().size)
    if path.exists() and not yes and not ask_yes_no(one_line(f"Erase everything on {disk or path}?")):
        raise Failure(f"{path} was not written: answer y, or add --yes", USAGE)
    if (
        disk
        and disk.doubt
        and not any_disk
        and not ask_yes_no(one_line(f"{disk} {disk.doubt}. Is it really your card?"))
    ):
        raise Failure(f"{path} was not written: if it is your card, answer y, or add --any-disk", USAGE)
    return disk


def _swap(path: Path, board: BoardRecords, finished: Sequence[BoardRecords]) -> None:
    """Prompt for the next card until the reader contains a usable card that this command has not written yet."""
    # Each board has its own keys, so this block identifies a card that was just written.
    block = card_layout().blocks["credentials"]
    while True:
        note(one_line(f"Put the card for {board.provisioning.node_id} into {path}, and press Enter."))
        if not sys.stdin.readline():
            raise Failure("standard input was closed while waiting for the next card to be inserted", USAGE)
        try:
            with open_target(path, examine(path)) as target:
                found = target.read(block.offset, block.size)
        except (Failure, OSError) as error:
            note(one_line(str(error)))
            continue
        if all(found != each.pieces()[block.offset] for each in finished):
            return
        note("This card has just been written for another board: insert a different card.")


def _write(path: Path, disk: Disk | None, pieces: Sectors, *, quiet: bool) -> dict[str, Any]:
    size = sum(map(len, pieces.values()))
    started_s = time.monotonic()
    with (
        open_target(path, disk, new_size=card_layout().size) as target,
        ProgressBar("Writing and verifying", in_bytes=True, total=2 * size) as work,
    ):
        try:
            # `write_card` uses the random bytes to test that the card has the capacity that it claims.
            write_card(target, pieces, os.urandom(16), work.advance)
        except KeyboardInterrupt:
            interrupted = Interrupted()
            interrupted.add_note(one_line(f"{path} is incomplete: write it again"))
            raise interrupted from None
    seconds = time.monotonic() - started_s
    if not quiet:
        note(
            one_line(f"{path}: {format_size(size)} written and verified, at {format_size(size / seconds)}/s")
        )
    return {"target": str(path), "bytes": size, "seconds": seconds}
