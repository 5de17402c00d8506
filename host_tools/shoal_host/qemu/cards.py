"""Makes provisioned cards for emulated boards."""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from shoal.firmware.blocks import CardFile, encode_record, read_record
from shoal.firmware.provisioning import Provisioning
from shoal.system.durable import write_durably
from shoal_host.cards.provisioner import Provisioner
from shoal_host.cards.settings_file import BoardTable, SettingsFile
from shoal_host.image.programs import run
from shoal_host.image.sources import card_layout
from shoal_host.terminal.exits import USAGE, Failure

CARD_BYTES: Final = 2 * 2**30
TOKEN_FILE: Final = "token"  # noqa: S105 - the name of a file
_CLUSTER: Final = "emulated"


def copy_to_card(image: Path, card: Path) -> None:
    """Copy `image` to the sparse file `card`, and extend the file to the size of a real SD card."""
    card.touch(0o600)
    run("cp", "--sparse=always", "--", image, card)
    os.truncate(card, CARD_BYTES)


def make_cards(image: Path, cards: list[Path]) -> None:
    """Create a provisioned SD card image at each path in `cards`, and save the admin token beside the first.

    If there are several cards, their boards form a cluster.
    """
    boards = [
        BoardTable(
            card.stem, f"10.1.0.{number}/24", "eth1", shoald={"advertise_peer": f"10.1.0.{number}:4590"}
        )
        for number, card in enumerate(cards, 1)
    ]
    if len(cards) == 1:
        boards = [BoardTable(cards[0].stem, shoald={"mode": "single"})]
    with TemporaryDirectory() as keys_dir:
        # In a cluster, the boards append their metrics only once a minute. Replicating an event per second would
        # overload a small host.
        settings = SettingsFile(_CLUSTER, https=False, reading_interval_s=1 if len(cards) == 1 else 60)
        provisioner = Provisioner(settings, Path(), Path(keys_dir))
        for card, records in zip(cards, provisioner.new_cards(boards), strict=True):
            copy_to_card(image, card)
            for offset, content in records.pieces().items():
                CardFile(card).write(offset, content)
        write_durably(cards[0].with_name(TOKEN_FILE), provisioner.keys.token_file.read_bytes())


def advertise(card: Path, port: int) -> None:
    """Make the node on `card` advertise `port`, the host port that QEMU forwards to it. Raises Failure."""
    block = card_layout().blocks["provisioning"]
    try:
        settings = read_record(CardFile(card), block, Provisioning)
    except ValueError as error:
        raise Failure(f"{card} is damaged ({error}): remove {card.parent} to start again", USAGE) from error
    if settings is not None and settings.shoald.get("mode") == "cluster":
        shoald = settings.shoald | {"advertise": f"127.0.0.1:{port}"}
        CardFile(card).write(
            block.offset, encode_record(msgspec.structs.replace(settings, shoald=shoald), block)
        )
