"""`shoal qemu`: boot the image of a card in an emulator."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import click

from shoal.base.portable.machine import require_linux
from shoal.base.portable.streams import export_line
from shoal.firmware.status import REPAIR_PORT
from shoal_host.image.card_image import read_extent, read_manifest
from shoal_host.image.sources import card_layout
from shoal_host.qemu.cards import TOKEN_FILE, advertise, make_cards
from shoal_host.qemu.machine import EMULATED_BOARD, Machine, virt_arguments
from shoal_host.terminal.exits import USAGE, Failure, one_line
from shoal_host.terminal.output import own_name, print_status

_PORT_STEP: Final = 10
_HTTP_PORT: Final = 4589
_OFF_S: Final = 20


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
    with their events and their firmware. The boards cannot reach your network. If you end one emulator, the others
    keep running, and its board starts again after a while.
    """
    require_linux("`shoal qemu run`")
    directory = cards_dir or Path("shoal-qemu" if nodes == 1 else f"shoal-qemu-{nodes}")
    ports = {directory / f"board-{index + 1}.img": port + index * _PORT_STEP for index in range(nodes)}
    for each in ports.values():
        _require_free(each)
    _prepare(board, image or Path(f"build/{board}.img"), list(ports))
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        arguments = {}
        for number, (card, http) in enumerate(ports.items(), 1):
            # Write the forwarded port into a member's settings, so that it gives clients an address they can reach.
            advertise(card, http)
            # Map the board's ports to this machine's, and keep the distance between them.
            forwards = {inner: http + inner - _HTTP_PORT for inner in (_HTTP_PORT, REPAIR_PORT)}
            # The last argument connects the boards of a cluster: all that get the same number share a virtual LAN.
            arguments[card] = virt_arguments(card, number, forwards, port if nodes > 1 else None)
        urls = " ".join(f"http://127.0.0.1:{each}" for each in ports.values())
        export = export_line({"SHOAL_URL": urls, "SHOAL_TOKEN_FILE": str(directory.resolve() / TOKEN_FILE)})
        _follow(list(ports), lambda card: stack.enter_context(Machine(card, arguments[card])), export)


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
    # Reading the partitions verifies their checksums.
    for extent in manifest.extents:
        read_extent(image, extent)
    directory.mkdir(parents=True, exist_ok=True)
    make_cards(image, cards)
    print_status(one_line(f"Booting new cards in {directory}. This takes up to a minute per card."))


def _follow(cards: list[Path], power_on: Callable[[Path], Machine], export: str) -> None:
    """Run the boards and print their messages. Raises Failure if an emulator fails before its board was ever ready."""
    machines = {card: power_on(card) for card in cards}
    # These boards have never been ready. The next steps are printed once, when the last of them is.
    starting = set(cards)
    off_until_s: dict[Path, float] = {}
    while True:
        for card, machine in list(machines.items()):
            try:
                messages = machine.new_messages()
            except Failure as error:
                if card in starting and machine.has_failed():
                    error.add_note(f"{card.stem} cannot start: correct the cause, and run the command again")
                    raise
                print_status(one_line(f"{card.stem}: {error}. The board starts again in {_OFF_S} seconds."))
                del machines[card]
                off_until_s[card] = time.monotonic() + _OFF_S
                continue
            for message in messages:
                print_status(one_line(f"{card.stem}: {message}"))
                if message.startswith("READY"):
                    if starting == {card}:
                        _print_next_steps(machines, export)
                    starting.discard(card)
        for card in [card for card, until_s in off_until_s.items() if until_s <= time.monotonic()]:
            del off_until_s[card]
            machines[card] = power_on(card)
            print_status(f"{card.stem}: starting again. To cut its power: kill {machines[card].pid}")
        time.sleep(0.2)


def _print_next_steps(machines: dict[Path, Machine], export: str) -> None:
    print_status(f"\nIn another terminal:\n  {export}\n  {own_name()} tail")
    if len(machines) > 2:  # a smaller cluster stops when one board fails
        print_status(f"To watch a failover, end the leader that `{own_name()} cluster status` names.")
    for card, machine in sorted(machines.items()):
        print_status(f"To cut the power of {card.stem} for {_OFF_S} seconds: kill {machine.pid}")
    print_status("Ctrl-C cuts all power, and ends this command.\n")
