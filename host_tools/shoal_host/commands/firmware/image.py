"""`shoal image`: build and inspect card images and update bundles."""

from __future__ import annotations

import re
import sys
import time
from pathlib import Path
from typing import Final

import click

import shoal
from shoal.base.amounts import format_size
from shoal.base.portable.machine import require_linux
from shoal.firmware.blocks import CardFile, read_record
from shoal.firmware.provisioning import Provisioning
from shoal_host.arguments.options import json_option
from shoal_host.image.bundles import check_signature, checked_bundle, make_bundle, sign_bundle
from shoal_host.image.cache import default_cache
from shoal_host.image.card_image import read_extent, read_manifest, sha256_of
from shoal_host.image.certificates import describe_keyring, is_development
from shoal_host.image.deltas import cache_delta_base
from shoal_host.image.keys import development_keys, read_certificates
from shoal_host.image.overlay_record import hidden_file_warnings
from shoal_host.image.pi_hardware import INTERFACES
from shoal_host.image.sources import card_layout, recipe
from shoal_host.terminal.exits import DAMAGED, DENIED, Failure, one_line
from shoal_host.terminal.output import note, print_json
from shoal_host.terminal.progress import steps
from shoal_host.terminal.risks import warning_of

_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)
_OUTPUT: Final = click.Path(dir_okay=False, path_type=Path)
_SQUASHFS: Final = b"hsqs"
"""The magic number that distinguishes a bundle from a card image."""

_keys_option: Final = click.option(
    "--keys",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="A directory from `shoal keys init`; by default your development keys.",
)


@click.group()
def image() -> None:
    """Build and inspect card images and update bundles."""


class _Board(click.Choice[str]):
    def get_invalid_choice_message(self, value: str, ctx: click.Context | None) -> str:
        refusal = super().get_invalid_choice_message(value, ctx)
        return f"{refusal} On a Pi 5, use Raspberry Pi OS and `shoal service install`."


def _version(_ctx: click.Context, _param: click.Parameter, value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9.+_-]{0,63}", value):
        raise click.BadParameter("use up to 64 letters, digits and . + _ -, such as 1.2.0")
    return value


@image.command(
    epilog="\b\nExamples:\n  shoal image build --board rpi4\n  shoal image build --board rpi4 --enable 1-wire"
)
@click.option("--board", type=_Board(list(recipe().boards)), required=True, help="The kind of board.")
@click.option(
    "--version",
    default=shoal.__version__,
    callback=_version,
    help="The image's version; by default that of shoal.",
)
@click.option(
    "--output",
    type=_OUTPUT,
    help="The file to write; by default build/BOARD.img.",
)
@click.option(
    "--overlay",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Files to add to the root file system. Everybody on the board can read them. "
    "Pass it again when you build an update.",
)
@click.option(
    "--enable",
    type=click.Choice(list(INTERFACES)),
    multiple=True,
    help="A Raspberry Pi pin header interface to turn on; can be repeated. Pass it again when you build an update.",
)
@click.option(
    "--refresh", is_flag=True, help="Download Debian's packages again, even if they are less than a week old."
)
@_keys_option
@json_option
def build(
    *,
    board: str,
    version: str,
    output: Path | None,
    overlay: Path | None,
    enable: tuple[str, ...],
    refresh: bool,
    keys: Path | None,
    as_json: bool,
) -> None:
    """Build the image of a card.

    It is made of Debian's packages and this installation of shoal, and building it does not need root.
    Downloads are kept in ~/.cache/shoal, and Debian's packages are renewed after a week.
    The same downloads, code, keys and options give the same image, byte for byte.
    A list of all software in it (an SBOM) is written beside the image.

    The image accepts updates that are signed with --keys. No private key is needed to build it.
    """
    require_linux("`shoal image build`")
    from shoal_host.image.build import build_image, new_release

    output = output or Path(f"build/{board}.img")
    started_s = time.monotonic()
    if output.exists() and not output.is_file():
        raise click.BadParameter(
            "pass a regular file; to write a card, use `shoal flash`", param_hint="--output"
        )
    if enable and board.startswith("qemu"):
        raise click.BadParameter(
            "the emulated board has no pin header; choose a Raspberry Pi", param_hint="--enable"
        )
    warnings = [] if overlay is None else hidden_file_warnings(overlay)
    if board == "zero2w" and not (overlay and any(overlay.rglob("brcm/brcmfmac43430b0-sdio.*bin"))):
        radio = "one of the Zero 2 W's two radios needs firmware that Debian lacks"
        warnings.append(f"{radio}: for its Wi-Fi, follow 'Boards' in `shoal manual reference/cards`")
    # With --json, an error must be alone on stderr. On a terminal, the spinner occupies the line.
    postponed: list[str] = []
    with warning_of(warnings, as_json=as_json), steps(quiet=as_json) as step:
        build_image(
            new_release(board, version, interfaces=enable, overlay=overlay),
            output,
            keyring=read_certificates(keys or development_keys()).keyring,
            cache=default_cache(),
            step=step,
            overlay=overlay,
            refresh=refresh,
            say=postponed.append if as_json or sys.stderr.isatty() else note,
        )
        cache_delta_base(output)
    for line in postponed:
        note(line)
    _show(output, as_json=as_json)
    if not as_json:
        if keys is None:
            note("This is a development image. For boards in the field, use `shoal keys init` and --keys.")
        command = "qemu run --image" if board.startswith("qemu") else "flash"
        note(one_line(f"Built in {time.monotonic() - started_s:.0f} s. Next: shoal {command} {output}"))


@image.command(epilog="\b\nExamples:\n  shoal image bundle build/rpi4.img --keys update-keys")
@click.argument("file", metavar="IMAGE", type=_FILE)
@click.option("--output", type=_OUTPUT, help="The file to write; by default IMAGE with the suffix .raucb.")
@_keys_option
@json_option
def bundle(file: Path, *, output: Path | None, keys: Path | None, as_json: bool) -> None:
    """Make a signed update bundle from an image.

    The bundle contains the kernel and the root file system, but no provisioned settings or keys. Use the keys that the
    image was built with.
    """
    require_linux("`shoal image bundle`")
    output = _prepare(output or file.with_suffix(".raucb"))
    keys = keys or development_keys()
    if output.exists() and output.samefile(file):
        raise click.BadParameter(
            "the output would overwrite the image: choose another file", param_hint="--output"
        )
    make_bundle(file, keys, output)
    cache_delta_base(file)
    _show_bundle(output, keys, as_json=as_json)
    if read_manifest(card_layout(), file).keyring != read_certificates(keys).keyring:
        note(
            "The image predates a key rotation, so it still trusts the replaced keys. Rebuild it to revoke them."
        )


@image.command(epilog="\b\nExamples:\n  shoal image sign build/rpi4.raucb --keys update-keys")
@click.argument("file", metavar="BUNDLE", type=_FILE)
@click.option("--output", type=_OUTPUT, help="The file to write; by default BUNDLE is replaced.")
@_keys_option
@json_option
def sign(file: Path, *, output: Path | None, keys: Path | None, as_json: bool) -> None:
    """Sign a bundle again, for boards that trust other keys.

    The new signature does not change the keys built into the image, which a board trusts after the update. The old
    signature is not checked: use `shoal image inspect` for that.
    """
    require_linux("`shoal image sign`")
    output = _prepare(output or file)
    keys = keys or development_keys()
    sign_bundle(file, keys, output)
    _show_bundle(output, keys, as_json=as_json)
    if not as_json:
        note(
            "A board that installs the bundle will trust the keys built into the image, whoever signed the bundle."
        )


@image.command(
    epilog="\b\nExamples:\n  shoal image inspect build/rpi4.img\n"
    "  shoal image inspect build/rpi4.raucb --keys update-keys"
)
@click.argument("file", type=_FILE)
@_keys_option
@json_option
def inspect(file: Path, *, keys: Path | None, as_json: bool) -> None:
    """Check an image or a bundle, and show what it is.

    A bundle must be signed with the keys in --keys, which default to your development keys. An image must trust the
    keys in --keys; without that option, its keys are not checked.
    """
    with file.open("rb") as opened:
        is_bundle = file.suffix == ".raucb" or opened.read(len(_SQUASHFS)) == _SQUASHFS
    if is_bundle:
        _show_bundle(file, keys or development_keys(), as_json=as_json)
        return
    if keys is not None and not read_certificates(keys).trusted_by(
        read_manifest(card_layout(), file).keyring
    ):
        raise Failure(f"{file} does not trust the keys in {keys}: build it with these --keys", DENIED)
    _show(file, as_json=as_json)


def _prepare(output: Path) -> Path:
    if output.exists() and not output.is_file():
        raise click.BadParameter("pass a regular file", param_hint="--output")
    output.parent.mkdir(parents=True, exist_ok=True)
    return output


def _show_bundle(file: Path, keys: Path, *, as_json: bool) -> None:
    found = checked_bundle(file)
    keyring = read_certificates(keys).keyring
    check_signature(file, keyring)
    size = file.stat().st_size
    digest = sha256_of(file)
    if as_json:
        facts = {
            "compatible": found.compatible,
            "version": found.version,
            "feature_level": found.feature_level,
            "interfaces": found.interfaces,
        }
        print_json(
            {
                "file": str(file),
                **facts,
                "development": is_development(keyring),
                "bytes": size,
                "sha256": digest,
            }
        )
        return
    click.echo(
        one_line(f"{file}: update to version {found.version} for {found.compatible.removeprefix('shoal-')}")
    )
    click.echo(f"size     {format_size(size)}")
    click.echo(f"data     up to feature level {found.feature_level}")
    if found.interfaces:
        click.echo(f"enables  {', '.join(found.interfaces)}")
    click.echo(f"signed   by {describe_keyring(keyring)}")
    click.echo(f"SHA-256  {digest}")


def _show(file: Path, *, as_json: bool) -> None:
    manifest = read_manifest(card_layout(), file)
    # Reading the partitions also verifies their checksums.
    used = sum(len(read_extent(file, extent)) for extent in manifest.extents)
    try:
        provisioning = read_record(CardFile(file), card_layout().blocks["provisioning"], Provisioning)
    except ValueError as error:
        raise Failure(
            f"the provisioning block of {file} is damaged ({error}): provision it again", DAMAGED
        ) from error
    release = manifest.release
    name = None if provisioning is None else provisioning.node_id
    # Do not hash a block device, because reading a whole card would take an hour.
    digest = sha256_of(file) if file.is_file() else None
    if as_json:
        facts = {"bytes": manifest.size, "used_bytes": used, "development": is_development(manifest.keyring)}
        print_json({"file": str(file), "release": release, **facts, "node_id": name, "sha256": digest})
        return
    click.echo(one_line(f"{file}: version {release.version} for {release.board}"))
    click.echo(f"size     {format_size(manifest.size)}, of which {format_size(used)} are used")
    click.echo(f"board    {name or 'not provisioned yet'}")
    if release.interfaces:
        click.echo(one_line(f"enables  {', '.join(release.interfaces)}"))
    click.echo(f"trusts   {describe_keyring(manifest.keyring)}")
    if digest is not None:
        click.echo(f"SHA-256  {digest}")
