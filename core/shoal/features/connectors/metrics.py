"""The metrics of inputs and outputs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from shoal.observe.metrics import Metric

_OF_KIND: Final = {
    "input": {
        "skipped_total": "Messages that were left out on purpose.",
        "lost_total": "Messages that could not be stored.",
    },
    "output": {
        "lag": "Matching events that are not yet sent.",
        "skipped_total": "Events that the target already had.",
        "parked": "Events that the target refused.",
        "lost_total": "Events that were removed before the target had them.",
    },
}

METRICS: Final[Mapping[str, Metric]] = {
    f"{kind}_{name}": Metric("counter" if name.endswith("_total") else "gauge", doc, ("store", kind))
    for kind, own in _OF_KIND.items()
    for name, doc in {
        "failing": f"1 while the {kind} cannot work, otherwise 0. Only the leader reports {kind}s.",
        "events_total": f"Events that the {kind} has transferred.",
        "events_per_second": "Events transferred per second during the last minute.",
        "last_success_timestamp_seconds": "Unix time of the last success, or 0.",
        "last_error_timestamp_seconds": "Unix time of the last error, or 0.",
        **own,
    }.items()
}
