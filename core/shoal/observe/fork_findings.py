"""The finding `history-forked`, with the steps that bring the missing events back."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Final

from shoal.base.findings import Finding

KIND: Final = "history-forked"
_COPY_EVENTS: Final = (
    "start that copy with `shoald --data-dir rescued --listen 127.0.0.1:4599`, and for each store run "
    "`shoal export missing.jsonl --url http://127.0.0.1:4599` and `shoal import missing.jsonl`"
)
_MANUAL: Final = "See 'A disk that went back in time' in docs/operate/backup.md"


def of_members(names: Sequence[str], url: str = "URL") -> Finding:
    """Report the members that keep a history which the cluster has left. `url` is that of the first."""
    what = (
        f"the history of {' and '.join(names)} has acknowledged events that the other members lack, because their "
        "disks were rolled back or have lost writes. Only the side with a quorum serves requests"
    )
    remedy = (
        f"To get the events back, run `shoal backup rescued.shoal --local --url {shlex.quote(url)}` and "
        f"`shoal restore rescued.shoal --data-dir rescued`, {_COPY_EVENTS}. Then stop {names[0]}, and run "
        f"`shoal cluster remove {names[0]}`, which ends this finding. Add it again with an empty data directory. "
        f"{_MANUAL}"
    )
    return Finding(KIND, "critical", what, remedy, data={"members": [*names]}).due_to(KIND)


def of_backups(node_id: str, history: str, directory: str) -> Finding:
    """Report that the backups of `history` have events that the node lacks. `directory` is "" on another machine."""
    folder = f"{shlex.quote(directory or 'DIR')}/shoal-*-{history}*"
    what = (
        f"the backups in {folder} have acknowledged events that this node lacks: its disk was rolled back, or it was "
        "copied and both copies have run"
    )
    remedy = (
        f"After a rollback, run `shoal restore {folder} --data-dir rescued`, {_COPY_EVENTS}. After a copy, stop the "
        "second node, because both use the same heartbeats and MQTT sessions, and set it up from a backup instead. "
        f"Then run `shoal cluster accept {node_id}` with this node's --url, which ends this finding. {_MANUAL}"
    )
    return Finding(KIND, "critical", what, remedy, history, {"history": history})
