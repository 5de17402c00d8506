"""Words the end of a problem as good news. This module does no I/O."""

from __future__ import annotations

from typing import Final

from shoal.features.alarms.evaluation import short
from shoal.model.machine.subscriptions import PROJECTION_PREFIX

_SOLVED: Final = "the problem with {} is solved"
"""Neutral wording for things that may not work again, because the owner may have removed them instead."""
_SITE_SOLVED: Final = _SOLVED.format("site {}")
_BY_CAUSE: Final = {
    "alarm-blind": "the problem with alarm {} is solved",
    "alarm-sensor-battery": "the battery warning of {} has ended",
    "alarm-sensor-lost": _SOLVED,
    "alarm-sensor-unwatched": "alarm {} no longer warns of unwatched sensors",
    "alarm-undelivered": _SOLVED,
    "archive": "the problem with archive {} is solved",
    "backup-failed": "backups work again",
    "backup-secrets": "the secrets are backed up again",
    "backup-stopped": "backups are no longer overdue",
    "certificate-host": "the certificate covers the advertised address again",
    "clock": "the clock is right again",
    "connector-failing": _SOLVED,
    "damage": "the damaged data has been repaired",
    "databases-missing": "the node has its databases again",
    "device-failing": "microcontroller {} has reported no further failures",
    "disk-full": "the disk has room again",
    "erasure": "deleted data is being erased again",
    "job-failed": "{} works again",
    "member-behind": "{} has caught up",
    "member-down": _SOLVED,
    "no-margin": "the cluster can survive a failure again",
    "output-parked": "output {} has no parked events any more",
    "site-behind": _SOLVED,
    "site-lost-events": "the loss of site {} was dismissed",
    "site-parked": "the parked events of site {} are no longer reported",
    "site-refused": _SITE_SOLVED,
    "site-replaced": _SITE_SOLVED,
    "site-shared": _SITE_SOLVED,
    "site-split-append": _SITE_SOLVED,
    "subscription-lost-events": "{} has lost no further events",
    "subscription-parked": "subscription {} has no parked events any more",
    "subscription-stalled": "subscription {} is no longer stuck",
    "tokens": "tokens are accepted again",
    "tokens-stuck": "changes of the tokens are applied again",
}
_OF_STORES: Final = ("alarm-", "connector-", "device-", "output-", "site-", "subscription-")
"""A cause of these kinds names its subject as STORE/NAME, as in `output-parked main/cloud`."""


def all_clear(cause: str) -> str | None:
    """Return the all-clear for a `Finding.cause`, or None if it has no words of its own."""
    kind, _, name = cause.partition(" ")
    if kind not in _BY_CAUSE:
        return None
    of_store = ""
    if kind.startswith(_OF_STORES):
        store, _, name = name.partition("/")
        of_store = "" if store == "main" else f" of store {store}"
    if kind in {"connector-failing", "site-behind"} and name.startswith(("input/", "output/")):
        name = name.replace("/", " ", 1)
    if kind == "subscription-stalled" and name.startswith(PROJECTION_PREFIX):
        return f"projection {short(name.removeprefix(PROJECTION_PREFIX))}{of_store} is no longer stuck"
    return _BY_CAUSE[kind].format(short(name) + of_store)
