"""Ends the trial of a new version that is too broken to do so itself. Otherwise the agent decides."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from shoal.firmware.status import ServiceStatus
from shoal.firmware.update import TRIAL_S

STARTS: Final = 3


class FailedTrial(NamedTuple):
    """Why the board falls back, and the service whose log tells more."""

    reason: str
    service: str


def failed_trial(services: Mapping[str, ServiceStatus], uptime_s: float) -> FailedTrial | None:
    """What ends the trial, if anything does."""
    for name in ("store", "agent"):
        service = services.get(name)
        if service is None:
            return FailedTrial(f"The {name} could not be started.", "system")
        if service.pid is None and service.starts >= STARTS:
            return FailedTrial(f"The {name} ended {service.starts} times ({service.last_exit}).", name)
    if uptime_s > TRIAL_S:
        return FailedTrial(f"The agent did not confirm the version within {TRIAL_S // 60} minutes.", "agent")
    return None
