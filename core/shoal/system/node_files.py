"""Declares all that a node keeps at the top of its data directory, and what a salvage does with each entry."""

from __future__ import annotations

from typing import Final, Literal

OnSalvage = Literal["copy", "rebuild"]
"""`copy`: a JSON file that stays true of the same node. `rebuild`: the salvage or the node makes it again."""

_DECLARED: Final[dict[str, OnSalvage]] = dict.fromkeys(("db", "journal", "summaries"), "rebuild")


def _declare(name: str, on_salvage: OnSalvage) -> str:
    _DECLARED[name] = on_salvage
    return name


LOCK_FILE: Final = _declare("LOCK", "rebuild")
"""Held by the process that uses the directory."""
RESERVE_FILE: Final = _declare("reserve", "rebuild")
"""Blocks that are given to deletes when the disk is full."""
ERASED: Final = _declare("ERASED", "rebuild")
"""How far hard deletes have been erased."""
PROGRESS_FILE: Final = _declare("verification.progress", "rebuild")
"""How far the background verification has come."""
GROWTH_FILE: Final = _declare("growth.history", "rebuild")
"""The measurements for the forecast of a full disk."""
BACKUP_FILE: Final = _declare("last-backup.json", "copy")
"""When the node was last backed up, and how often another machine does that."""
CLOCK_FILE: Final = _declare("steady-clock.json", "copy")
"""For how long the clock has been synchronised."""
TIME_FILE: Final = _declare("time.json", "copy")
"""The time that an operator or another node has supplied."""

TOKENS_FILE: Final = _declare("tokens.json", "rebuild")
"""The access tokens."""
RECORD_FILE: Final = _declare("tokens-shared.json", "rebuild")
"""Which of the tokens the cluster shares."""

PEERS_FILE: Final = _declare("peers.json", "copy")
"""The addresses at which other members were reached."""
BOOTS_FILE: Final = _declare("boots", "copy")
"""How often this member has started."""
MEMBER_STARTS_FILE: Final = _declare("lives.json", "copy")
"""The starts of the members, by which a copied card is recognised."""
BOOTSTRAP_FILE: Final = _declare("bootstrap.json", "copy")
"""What this node has promised while a new cluster forms."""

CACHE: Final = _declare("CACHE", "rebuild")
"""Present if the log is in JetStream, so that the other files are only a cache."""
STREAM_FILE: Final = _declare("STREAM", "rebuild")
"""Identifies the stream in JetStream from which the cache was filled."""
COPY_FOLDER: Final = _declare("copy", "rebuild")
"""A copy of the databases that is on its way to JetStream."""


def on_salvage(name: str) -> OnSalvage | None:
    """Return what a salvage does with an entry of a data directory, or None if no node has made it."""
    if name.endswith(".new") and name.removesuffix(".new") in _DECLARED:  # an interrupted write left it
        return "rebuild"
    return _DECLARED.get(name)
