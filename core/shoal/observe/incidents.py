"""The facts from which `shoal.observe.advice` decides: what has happened, and to what kind of node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from shoal.base.installation import Installation

Role = Literal["single", "member", "witness", "cache"]


class Setup(NamedTuple):
    """A node as its owner has set it up. Paths are absolute, because the owner's shell is in another directory."""

    role: Role = "single"
    """A node is a `member` only if another member has the events too."""
    installation: Installation = "plain"
    data_dir: str = "DIR"
    backup_dir: str | None = None
    backup_key_file: str | None = None
    node_id: str = "NAME"
    cluster_id: str = "ID"
    is_invited: bool = False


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
    """A folder of backups with entries that the node lacks. A figure is 0 if an earlier release has found it."""

    path: str
    """It is written as for a shell. That of another machine is a pattern which begins with DIR."""
    is_own: bool
    """Whether the folder has a history that this node has had. Otherwise a copy of the node may have begun it."""
    last_index: int = 0
    made_us: int = 0
    members: int = 0
    shared: dict[str, int] = {}
    """For each store where that is known, a position up to which the folder has had the node's events."""
    shared_by_clock: dict[str, int] = {}
    """Otherwise, the last position that was stored before the folder's end. A wrong clock makes it too high."""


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
)
