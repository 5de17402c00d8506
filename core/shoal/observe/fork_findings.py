"""The finding `history-forked`, with the steps that bring the missing events back."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from typing import Any, Final

from shoal.base.findings import Finding

KIND: Final = "history-forked"
_COPY_EVENTS: Final = (
    "start that copy with `shoald --data-dir rescued --listen 127.0.0.1:4599`, and run "
    "`shoal export missing.jsonl --url http://127.0.0.1:4599` and `shoal import missing.jsonl`. Repeat these two with "
    "--store and another file for each further store, and check that no revoked token is valid again"
)
_MANUAL: Final = "See 'A disk that went back in time' in docs/operate/backup.md"
_CAUSE: Final = "disks were rolled back or have lost writes"


def of_members(members: Sequence[Mapping[str, Any]]) -> Finding:
    """Report the members that keep a history which the cluster has left, given as in `GET /v1/cluster`."""
    names = [each["id"] for each in members]
    what = (
        f"the history of {' and '.join(names)} has acknowledged events that the other members lack, because their "
        f"{_CAUSE}. Only the side with a quorum serves requests"
    )
    steps = [
        f"`shoal backup rescued.shoal --local --url {shlex.quote(each['url'] or 'URL')}`"
        for each in members
        if each["role"] != "witness"
    ]
    rescue = "A witness cannot give events back, so take them from your backups"
    if steps:
        rescue = (
            f"To get the events back, run {steps[0]} and `shoal restore rescued.shoal --data-dir rescued`, "
            f"{_COPY_EVENTS}{''.join(f'. Do the same in another directory with {each}' for each in steps[1:])}"
        )
    removals = " and ".join(f"`shoal cluster remove {name}`" for name in names)
    remedy = (
        f"{rescue}. Then stop {' and '.join(names)}, and run {removals}, which ends this finding. Add a removed "
        f"member again with an empty data directory, and in its former role. {_MANUAL}"
    )
    return Finding(KIND, "critical", what, remedy, data={"members": names}).due_to(KIND)


def of_dispute(names: Sequence[str]) -> Finding:
    """Report members of different histories, while it is not known which of them has a quorum."""
    what = f"{' and '.join(names)} have different acknowledged events, because {_CAUSE}"
    remedy = (
        "Keep the data of all members. Start those that are down, and update those that run an earlier release. This "
        f"finding then says which side continues, and how to get the events of the other. {_MANUAL}"
    )
    return Finding(KIND, "critical", what, remedy, data={"members": [*names]}).due_to(KIND)


def of_backups(node_id: str, folders: Sequence[str]) -> Finding:
    """Report that backups have events that the node lacks. The `folders` are written as for a shell."""
    what = (
        f"the backups in {' and '.join(folders)} have acknowledged events that this node lacks: its disk was rolled "
        "back, or it was copied and both copies have run"
    )
    remedy = (
        f"After a rollback, do this for each folder: run `shoal restore {folders[0]} --data-dir rescued`, "
        f"{_COPY_EVENTS}. After a copy, stop the second node, because both use the same heartbeats and MQTT sessions, "
        f"and set it up from a backup instead. Then run `shoal cluster accept {node_id}` with this node's --url, "
        f"which ends this finding. {_MANUAL}"
    )
    return Finding(KIND, "critical", what, remedy, "backups")
