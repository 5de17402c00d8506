"""Follow a new or revoked token as the change spreads through a cluster."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shoal.security.token_record import TokenRecord, load_record
from shoal_host.local.data_dir import in_use
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note

_LOOK_S: Final = 0.1
_BEGINNING_S: Final = 5.0


def shares_tokens(
    data_dir: Path, now_s: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
) -> bool:
    """Whether the board belongs to a cluster whose boards have their tokens in common. Raises ConfigError.

    One that has just met the others says so a moment later.
    """
    until_s = now_s() + _BEGINNING_S
    while (record := load_record(data_dir)) is None:
        if now_s() >= until_s or not (other_boards(data_dir) and in_use(data_dir)):
            return False
        sleep(_LOOK_S)
    return record.shared


def other_boards(data_dir: Path) -> str:
    """The other boards of the cluster, as this one has met them; "" for a board alone."""
    from shoal.peers.known_peers import load_peers

    return ", ".join(one_line(peer.node_id) for peer in load_peers(data_dir))


def follow(
    data_dir: Path,
    token_id: str,
    *,
    made: bool,
    patience_s: float,
    now_s: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> bool:
    """Wait until all boards know that a token was `made`, or revoked; false if some do not by then.

    Says for whom it waits, whenever that changes. Raises ConfigError.
    """
    what = "has the token" if made else "refuses the token"
    if not in_use(data_dir):
        note(
            f"this board is not running: {other_boards(data_dir) or 'the others'} will know when it has started"
        )
        return False
    until_s, said = now_s() + patience_s, ""
    while waiting := _waits_for(load_record(data_dir) or TokenRecord(), token_id, made=made):
        if waiting != said:
            note(f"this board {what}; waiting for {waiting}")
            said = waiting
        if now_s() >= until_s:
            return False
        sleep(_LOOK_S)
    note(f"every board of the cluster {what}")
    return True


def _waits_for(record: TokenRecord, token_id: str, *, made: bool) -> str:
    """Who does not know of the change yet, in words; "" when all do."""
    if token_id in record.unshared or (token_id in record.seen) is not made:
        return "a majority of the boards to agree"
    return ", ".join(one_line(node_id) for node_id in record.waits_for)
