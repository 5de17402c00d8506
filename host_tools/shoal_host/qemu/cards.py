"""Makes provisioned cards for emulated boards."""

from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Final

import msgspec

from shoal.firmware.blocks import CardFile, encode_record, read_record
from shoal.firmware.provisioning import Credentials, KeyFile, Provisioning, StaticAddress
from shoal.security.certificates import Authority, make_ca, make_key, make_request, sign
from shoal.security.tokens import make_token
from shoal.system.durable import write_durably
from shoal_host.exits import USAGE, Failure
from shoal_host.image.programs import run
from shoal_host.image.sources import card_layout

CARD_BYTES: Final = 2 * 2**30
TOKEN_FILE: Final = "token"  # noqa: S105 - the name of a file
_CLUSTER: Final = "emulated"


def copy_to_card(image: Path, card: Path) -> None:
    """Make a card that is larger than the image, as a real one is. It takes only the space that is used."""
    card.touch(0o600)
    run("cp", "--sparse=always", "--", image, card)
    os.truncate(card, CARD_BYTES)


def make_cards(image: Path, cards: list[Path]) -> None:
    """Make the cards, which become a cluster if there are several, and last the file with an admin token for them."""
    text, token = make_token("admin", name="shoal qemu run")
    authority, secret = make_ca(_CLUSTER), secrets.token_hex(24)
    for number, card in enumerate(cards, 1):
        copy_to_card(image, card)
        settings, files = Provisioning(card.stem), dict[KeyFile, str]()
        if len(cards) > 1:
            files = {**_keys(authority, card.stem), "discovery-secret": secret}
            address = f"10.1.0.{number}"
            settings = Provisioning(
                card.stem,
                static=StaticAddress("eth1", f"{address}/24"),
                shoald={
                    "mode": "cluster",
                    "bootstrap_expect": len(cards),
                    "advertise_peer": f"{address}:4590",
                },
            )
        _write(card, "provisioning", settings)
        _write(card, "credentials", Credentials(files, (token,)))
    write_durably(cards[0].with_name(TOKEN_FILE), f"{text}\n".encode())


def advertise(card: Path, port: int) -> None:
    """Have a board tell clients the port by which it is reached from outside the emulator. Raises Failure."""
    try:
        settings = read_record(CardFile(card), card_layout().blocks["provisioning"], Provisioning)
    except ValueError as error:
        raise Failure(f"{card} is damaged ({error}): remove {card.parent} to start again", USAGE) from error
    if settings is not None and settings.shoald.get("mode") == "cluster":
        shoald = settings.shoald | {"advertise": f"127.0.0.1:{port}"}
        _write(card, "provisioning", msgspec.structs.replace(settings, shoald=shoald))


def _keys(authority: Authority, name: str) -> dict[KeyFile, str]:
    key = make_key()
    certificate = sign(authority, make_request(name, key), _CLUSTER, name)
    return {
        "ca.pem": authority.certificate.decode(),
        "cert.pem": certificate.decode(),
        "key.pem": key.decode(),
    }


def _write(card: Path, block_name: str, record: msgspec.Struct) -> None:
    block = card_layout().blocks[block_name]
    CardFile(card).write(block.offset, encode_record(record, block))
