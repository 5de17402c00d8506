"""`shoal image`: build and inspect the images of SD cards."""

from __future__ import annotations

import re
import time
from pathlib import Path

import click

import shoal
from shoal.firmware.blocks import CardFile, read_record
from shoal.firmware.provisioning import Provisioning
from shoal_host.exits import DAMAGED, Failure, one_line
from shoal_host.image.cache import default_cache
from shoal_host.image.card_image import read_extent, read_manifest, sha256_of
from shoal_host.image.sources import card_layout, recipe
from shoal_host.options import json_option
from shoal_host.output import note, print_json
from shoal_host.steps import steps


@click.group()
def image() -> None:
    """Build and inspect the images of SD cards."""


def _version(_ctx: click.Context, _param: click.Parameter, value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.+_-]{0,63}", value):
        raise click.BadParameter("use up to 64 letters, digits and . + _ -, such as 1.2.0")
    return value


@image.command(epilog="\b\nExamples:\n  shoal image build --board rpi4")
@click.option("--board", type=click.Choice(list(recipe().boards)), required=True, help="The kind of board.")
@click.option(
    "--version",
    default=shoal.__version__,
    callback=_version,
    help="The image's version; by default that of shoal.",
)
@click.option(
    "--output",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The file to write; by default build/BOARD.img.",
)
@click.option(
    "--overlay",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Files to add to the root file system. Everybody on the board can read them.",
)
@click.option(
    "--refresh", is_flag=True, help="Download Debian's packages again, to get their security updates."
)
@json_option
def build(
    *, board: str, version: str, output: Path | None, overlay: Path | None, refresh: bool, as_json: bool
) -> None:
    """Build the image of a card.

    It is made of Debian's packages and this installation of shoal, and building it does not need root.
    Downloads are kept in ~/.cache/shoal. The same downloads, code and options give the same image, byte for byte. A
    list of all software in it (an SBOM) is written beside the image.
    """
    from shoal_host.image.build import build_image, new_release

    output, started_s = output or Path(f"build/{board}.img"), time.monotonic()
    if output.exists() and not output.is_file():
        raise click.BadParameter("name a file; `shoal flash` writes cards", param_hint="--output")
    with steps(quiet=as_json) as step:
        build_image(
            new_release(board, version),
            output,
            cache=default_cache(),
            step=step,
            overlay=overlay,
            refresh=refresh,
        )
    _show(output, as_json=as_json)
    if not as_json:
        command = "qemu run --image" if board.startswith("qemu") else "flash"
        note(one_line(f"Built in {time.monotonic() - started_s:.0f} s. Next: shoal {command} {output}"))


@image.command(epilog="\b\nExamples:\n  shoal image inspect build/rpi4.img")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@json_option
def inspect(file: Path, *, as_json: bool) -> None:
    """Check that an image is complete and undamaged, and show what it is."""
    _show(file, as_json=as_json)


def _show(file: Path, *, as_json: bool) -> None:
    manifest = read_manifest(card_layout(), file)
    used = sum(len(read_extent(file, extent)) for extent in manifest.extents)
    try:
        provisioning = read_record(CardFile(file), card_layout().blocks["provisioning"], Provisioning)
    except ValueError as error:
        raise Failure(
            f"the provisioning block of {file} is damaged ({error}): provision it again", DAMAGED
        ) from error
    release, name = manifest.release, None if provisioning is None else provisioning.node_id
    digest = sha256_of(file) if file.is_file() else None  # reading a whole card would take an hour
    if as_json:
        sizes = {"bytes": manifest.size, "used_bytes": used}
        print_json({"file": str(file), "release": release, **sizes, "node_id": name, "sha256": digest})
        return
    click.echo(one_line(f"{file}: version {release.version} for {release.board}"))
    click.echo(f"size     {manifest.size / 1e6:.0f} MB, of which {used / 1e6:.0f} MB are used")
    click.echo(f"board    {name or 'not provisioned yet'}")
    if digest is not None:
        click.echo(f"SHA-256  {digest}")
