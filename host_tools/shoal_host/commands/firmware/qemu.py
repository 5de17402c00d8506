"""`shoal qemu`: boot the image of a card in an emulator."""

from __future__ import annotations

import shlex
import socket
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import click

from shoal.base.portable.machine import require_linux
from shoal.firmware.status import REPAIR_PORT
from shoal_host.image.card_image import read_extent, read_manifest
from shoal_host.image.sources import card_layout
from shoal_host.qemu.cards import TOKEN_FILE, advertise, make_cards
from shoal_host.qemu.machine import EMULATED_BOARD, Machine, virt_arguments
from shoal_host.terminal.exits import USAGE, Failure, one_line
from shoal_host.terminal.output import own_name, print_status

_PORT_STEP: Final = 10
_HTTP_PORT: Final = 4589


@click.group()
def qemu() -> None:
    """Boot the image of a card in an emulator."""


@qemu.command(epilog=f"\b\nExamples:\n  shoal qemu run --board {EMULATED_BOARD} --nodes 3")
@click.option(
    "--board", type=click.Choice([EMULATED_BOARD]), default=EMULATED_BOARD, help="The kind of board."
)
@click.option(
    "--image",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The image for new cards; by default build/BOARD.img.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, 7),
    default=1,
    show_default=True,
    help="Number of boards; several form a cluster.",
)
@click.option(
    "--port",
    type=click.IntRange(1024, 65000),
    default=_HTTP_PORT,
    show_default=True,
    help=f"The first board's port on 127.0.0.1. The port increases by {_PORT_STEP} for each further board.",
)
@click.option(
    "--cards-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for the cards, console logs and token; by default shoal-qemu, or shoal-qemu-NODES for a cluster.",
)
def run(*, board: str, image: Path | None, nodes: int, port: int, cards_dir: Path | None) -> None:
    """Boot boards in QEMU until Ctrl-C, which cuts their power.

    The first run copies the image to a card for each board, and provisions the cards. Later runs boot the same cards,
    with their events and their firmware. The boards cannot reach your network.
    """
    require_linux("`shoal qemu run`")
    directory = cards_dir or Path("shoal-qemu" if nodes == 1 else f"shoal-qemu-{nodes}")
    ports = {directory / f"board-{index + 1}.img": port + index * _PORT_STEP for index in range(nodes)}
    for each in ports.values():
        _require_free(each)
    _prepare(board, image or Path(f"build/{board}.img"), list(ports))
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        machines = {}
        for number, (card, http) in enumerate(ports.items(), 1):
            advertise(card, http)
            forwards = {inner: http + inner - _HTTP_PORT for inner in (_HTTP_PORT, REPAIR_PORT)}
            arguments = virt_arguments(card, number, forwards, port if nodes > 1 else None)
            machines[card.stem] = stack.enter_context(Machine(card, arguments))
        urls = " ".join(f"http://127.0.0.1:{each}" for each in ports.values())
        token_file = shlex.quote(str(directory.resolve() / TOKEN_FILE))
        _follow(machines, f"export SHOAL_URL={shlex.quote(urls)} SHOAL_TOKEN_FILE={token_file}")


def _require_free(port: int) -> None:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError as error:
        raise Failure(
            f"port {port} is in use: stop the program that uses it, or choose another port with --port", USAGE
        ) from error


def _prepare(board: str, image: Path, cards: list[Path]) -> None:
    directory = cards[0].parent
    if existing := sorted(directory.glob("board-?.img")):
        if existing != cards or not (directory / TOKEN_FILE).exists():
            raise Failure(
                f"{directory} does not contain {len(cards)} cards and a token: remove it, or pass another --cards-dir",
                USAGE,
            )
        print_status(
            one_line(
                f"Booting the cards in {directory}. To begin again from the image, remove that directory."
            )
        )
        return
    if not image.exists():
        raise Failure(f"there is no image {image}: make it with `shoal image build --board {board}`", USAGE)
    manifest = read_manifest(card_layout(), image)
    if manifest.release.board != board:
        raise Failure(f"{image} is for {manifest.release.board}: build one with --board {board}", USAGE)
    for extent in manifest.extents:
        read_extent(image, extent)
    directory.mkdir(parents=True, exist_ok=True)
    make_cards(image, cards)
    print_status(one_line(f"Booting new cards in {directory}. This takes up to a minute per card."))


def _follow(machines: dict[str, Machine], export: str) -> None:
    starting = set(machines)
    while True:
        for name, machine in machines.items():
            for message in machine.new_messages():
                print_status(one_line(f"{name}: {message}"))
                if message.startswith("READY"):
                    if starting == {name}:
                        print_status(
                            f"\nIn another terminal:\n  {export}\n  {own_name()} tail\nCtrl-C cuts the power.\n"
                        )
                    starting.discard(name)
        time.sleep(0.2)
