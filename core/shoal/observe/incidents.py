"""The facts from which `shoal.observe.advice` decides: what has happened, and to what kind of node."""

# Several incidents are about a *fork*. Suppose that a node's backups reach log entry 900, and its card is then put back
# to an old image that ends at entry 700. The node continues from there with other events. The folder of backups and the
# node are now the two *sides* of a fork, and each has events that the other lacks. Members of a cluster can fork from
# each other in the same way.

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from shoal.base.installation import Installation

# A `cache` is a node whose log is in JetStream, from which it can rebuild its whole data directory.
Role = Literal["single", "member", "witness", "cache"]


class Setup(NamedTuple):
    """A node as its owner has set it up. Paths are absolute, because the owner's shell is in another directory."""

    role: Role = "single"
    """A node is a `member` only if another member has the events too."""
    installation: Installation = "plain"
    # The defaults in capitals stand in the advised commands where the real value is not known.
    data_dir: str = "DIR"
    backup_dir: str | None = None
    backup_key_file: str | None = None
    node_id: str = "NAME"
    cluster_id: str = "ID"
    # This is true if the node got its keys and settings through `shoal cluster invite`.
    is_invited: bool = False
    has_store_dirs: bool = False
    """Whether a store has its own `data_dir`, which only the node's configuration file names."""


class Damaged(NamedTuple):
    """Files of the node are damaged. `repair` says what will replace them without the owner, if anything."""

    repair: Literal["restart", "copy"] | None = None


class BackupsDamaged(NamedTuple):
    """Backups cannot be restored."""

    paths: Sequence[Path]


class SalvageRequested(NamedTuple):
    """The owner wants to salvage the node. There is advice only if another way is better."""


class DataLost(NamedTuple):
    """The result of a salvage lacks events or other data, or may lack some."""


class ClusterLeft(NamedTuple):
    """A salvage has made a single node from a member."""


class Salvaged(NamedTuple):
    """The result of a salvage is ready in the directory `to`."""

    to: str


class LeftFolder(msgspec.Struct, frozen=True):
    """A folder of backups that a fork has left behind: it has log entries that the node lacks."""

    path: str
    """The path, quoted for a shell. For a folder on another machine, it is the pattern `DIR/shoal-*-HISTORY*`."""
    is_own: bool
    """Whether this node once had the folder's history. If not, a copy of the node may have begun that history."""
    # These describe the folder's last backup: its last log entry, when it was made, and how many members the cluster
    # had then. A figure is 0 if it is unknown because an earlier release found the fork.
    last_index: int = 0
    made_us: int = 0
    members: int = 0
    shared: dict[str, int] = {}
    """Maps a store to a position up to which both sides are known to have had the same events."""
    shared_by_clock: dict[str, int] = {}
    """For other stores, the last position stored before the last backup. A wrong clock can make it too high."""


class BackupsForked(NamedTuple):
    """Backups have events that the node lacks. `stores` names the stores of the node."""

    folders: Sequence[LeftFolder]
    stores: Sequence[str]


class MembersForked(NamedTuple):
    """Members have events that the cluster lacks. `urls` has their addresses, or None for a witness."""

    urls: Mapping[str, str | None]


class Disputed(NamedTuple):
    """Members have different events, and it is not known yet which side has a quorum."""


class ForkRestored(NamedTuple):
    """A restore takes one side of a fork, and the `other` folder has the side of the old image."""

    other: Path


class WentBack(NamedTuple):
    """A restore takes a backup that may not be the latest. The folder `later` has a newer one, if that is known."""

    later: Path | None


Incident = (
    Damaged
    | BackupsDamaged
    | SalvageRequested
    | DataLost
    | ClusterLeft
    | Salvaged
    | BackupsForked
    | MembersForked
    | Disputed
    | ForkRestored
    | WentBack
)
