"""The finding `history-forked`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shoal.base.findings import Finding
from shoal.observe.advice import advise
from shoal.observe.cluster_view import ClusterMember
from shoal.observe.incidents import BackupsForked, Disputed, MembersForked, Setup
from shoal.types import timestamp

KIND: Final = "history-forked"
_CAUSE: Final = "disks were rolled back or have lost writes"


def of_members(members: Sequence[ClusterMember]) -> Finding:
    """Report the members that keep a history which the cluster has left."""
    names = [each.id for each in members]
    what = (
        f"the history of {' and '.join(names)} has acknowledged events that the other members lack, because their "
        f"{_CAUSE}. Only the side with a quorum serves requests"
    )
    urls = {each.id: None if each.role == "witness" else each.url or "URL" for each in members}
    remedy = advise(MembersForked(urls))
    return Finding(KIND, "critical", what, remedy, data={"members": names}).due_to(KIND)


def of_dispute(names: Sequence[str]) -> Finding:
    """Report members of different histories, while it is not known which of them has a quorum."""
    what = f"{' and '.join(names)} have different acknowledged events, because {_CAUSE}"
    remedy = advise(Disputed())
    return Finding(KIND, "critical", what, remedy, data={"members": [*names]}).due_to(KIND)


def of_backups(fork: BackupsForked, node: Setup, last_index: int, written_us: int) -> Finding:
    """Report that backups have events that the node lacks. The figures are of the node's last entry and event."""
    sides = [
        _side(each.path if fork.folders[1:] else "the folder", each.last_index, each.made_us)
        for each in fork.folders
        if each.last_index
    ]
    sides.append(_side("this node", last_index, written_us))
    what = (
        f"the backups in {' and '.join(each.path for each in fork.folders)} have acknowledged events that this node "
        f"lacks: its disk was rolled back, or it was copied and both copies have run ({'; '.join(sides)})"
    )
    return Finding(KIND, "critical", what, advise(fork, node), "backups")


def _side(name: str, last_index: int, written_us: int) -> str:
    written = f" and was last written at {timestamp(written_us)}" if written_us else ""
    return f"{name} has reached log entry {last_index:,}{written}"
