"""Declares all that shoal keeps at the top of a data directory, and what a restore, a join and a salvage do with it."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, Literal

from shoal.system.durable import move_durably
from shoal.system.ownership import make_directories

Part = Literal["history", "membership", "machine"]
"""What an entry belongs to. A restore replaces the history, and a join also the membership. The rest stays."""
OnSalvage = Literal["copy", "rebuild"]
"""`copy`: a JSON file that stays true of the same node. `rebuild`: the salvage or the node makes it again."""

_DECLARED: Final[dict[str, tuple[Part, OnSalvage | None]]] = {
    **dict.fromkeys(("db", "journal", "summaries"), ("history", "rebuild")),
    # Commands keep their unfinished work in these, and what they leave for the owner.
    **dict.fromkeys(("restoring", "joining-*", "before-restore-*", "before-join-*"), ("machine", None)),
    **dict.fromkeys(("shoal-ca", "copied-*", "unplaced-*.jsonl"), ("machine", None)),
}


def _declare(name: str, part: Part, on_salvage: OnSalvage | None) -> str:
    _DECLARED[name] = part, on_salvage
    return name


LOCK_FILE: Final = _declare("LOCK", "machine", "rebuild")
"""Held by the process that uses the directory."""
RESERVE_FILE: Final = _declare("reserve", "history", "rebuild")
"""Blocks that are given to deletes when the disk is full."""
ERASED: Final = _declare("ERASED", "history", "rebuild")
"""How far hard deletes have been erased."""
ERASED_ARCHIVES_FILE: Final = _declare("erased-archives.json", "history", "rebuild")
"""How far hard deletes have been erased in each archive."""
PROGRESS_FILE: Final = _declare("verification.progress", "history", "rebuild")
"""How far the background verification has come."""
GROWTH_FILE: Final = _declare("growth.history", "history", "rebuild")
"""The measurements for the forecast of a full disk."""
BACKUP_FILE: Final = _declare("last-backup.json", "history", "copy")
"""When the node was last backed up, and how often another machine does that."""
OUTAGES_FILE: Final = _declare("outages.json", "history", "rebuild")
"""When the server last worked, and its latest outages."""
TERMS_FILE: Final = _declare("terms.history", "history", "rebuild")
"""Where the latest terms began and ended."""
FORKS_FILE: Final = _declare("forks.json", "history", "copy")
"""The members and backups whose history has forked from this node's."""
FORKED_BACKUPS_FILE: Final = _declare("backup-forks.json", "history", "copy")
"""The positions at the latest starts, and the details of backups that have forked."""
CLOCK_FILE: Final = _declare("steady-clock.json", "machine", "copy")
"""For how long the clock has been synchronised."""
TIME_FILE: Final = _declare("time.json", "membership", "copy")
"""The time that an operator or another node has supplied."""
SALVAGE_REPORT: Final = _declare("salvage-report.json", "history", None)
"""What the salvage that made this directory has lost, for the owner to read."""

TOKENS_FILE: Final = _declare("tokens.json", "membership", "rebuild")
"""The access tokens."""
SECRET_TOKENS_FILE: Final = _declare("tokens-secret.json", "membership", None)
"""The tokens that a Kubernetes secret has mounted over `tokens.json`, until the node has taken them over."""
RECORD_FILE: Final = _declare("tokens-shared.json", "membership", "rebuild")
"""Which of the tokens the cluster shares."""
TOKEN_HISTORIES_FILE: Final = _declare("token-histories.json", "membership", "copy")
"""The histories whose tokens this node has had."""
MEMBER_DIR: Final = _declare("member", "membership", None)
"""The keys and settings that an invitation has brought."""
OWN_AUTHORITY_FILE: Final = _declare("https-authority.json", "membership", "copy")
"""The authority with which the node signs its own HTTPS certificate, and that certificate."""
OWN_CERTIFICATE_FILE: Final = _declare("https.pem", "membership", "rebuild")
"""That certificate and its key, as the server loads them."""
OWN_CA_FILE: Final = _declare("https-ca.pem", "membership", "rebuild")
"""The certificate of that authority, which clients need."""

# A restored node starts a new cluster, of which these four would be untrue.
PEERS_FILE: Final = _declare("peers.json", "history", "copy")
"""The addresses at which other members were reached."""
BOOTS_FILE: Final = _declare("boots", "history", "copy")
"""How often this member has started."""
MEMBER_STARTS_FILE: Final = _declare("lives.json", "history", "copy")
"""The starts of the members, by which a copied card is recognised."""
BOOTSTRAP_FILE: Final = _declare("bootstrap.json", "history", "copy")
"""What this node has promised while a new cluster forms."""

CACHE: Final = _declare("CACHE", "history", "rebuild")
"""Present if the log is in JetStream, so that the other files are only a cache."""
STREAM_FILE: Final = _declare("STREAM", "history", "rebuild")
"""Identifies the stream in JetStream from which the cache was filled."""
COPY_FOLDER: Final = _declare("copy", "history", "rebuild")
"""A copy of the databases that is on its way to JetStream."""

KEPT_FILES: Final = tuple(
    name for name, (part, action) in _DECLARED.items() if part != "history" and action and name != LOCK_FILE
)
"""The files that the node itself writes, and that outlast a restore."""


def _declaration(name: str) -> tuple[Part | None, OnSalvage | None]:
    for pattern, (part, action) in _DECLARED.items():
        if fnmatchcase(name, pattern):
            return part, action
        if name == f"{pattern}.new":  # an interrupted write left it
            return part, action and "rebuild"
    return None, None


def on_salvage(name: str) -> OnSalvage | None:
    """Return what a salvage does with an entry of a data directory, or None if it leaves that to the owner."""
    return _declaration(name)[1]


def entries_of(data_dir: Path, *parts: Part) -> list[Path]:
    """Return the entries of these parts. The tokens come last, so that no interrupted move leaves events unguarded."""
    found = (entry for entry in data_dir.glob("*") if _declaration(entry.name)[0] in parts)
    return sorted(found, key=lambda entry: (entry.name == TOKENS_FILE, entry.name))


def set_aside(entries: Iterable[Path], aside: Path) -> None:
    """Durably move entries of a locked data directory into `aside`, where nothing is replaced. Raises OSError."""
    for entry in entries:
        make_directories(aside)
        target = aside / entry.name
        while target.exists():  # the node was started after an interrupted attempt
            target = target.with_name(f"{target.name}-later")
        move_durably(entry, target)
