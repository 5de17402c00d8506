"""Tells the owner that the node must stop. Nothing can be stored any more, so this bypasses the outbox."""

# A node stops when its storage fails. If it is restarted, it may fail again each time, so it reports at most once in
# `QUIET_S`. The time of the last report must outlive the process without relying on the failed storage. It is therefore
# the date of a *marker*, an empty file in a runtime or temporary directory.

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoal.base.portable.machine import user_id
from shoal.features.alarms.notify.sending import send
from shoal.features.alarms.views import Notification
from shoal.outbound.urls import hide_secrets

LIMIT_S: Final = 10.0
RETRY_S: Final = 2.0
QUIET_S: Final = 3_600

_log = logging.getLogger("shoal.alarms")


def marker_of(incarnation: str, environ: Mapping[str, str]) -> Path:
    """Return the empty file whose date says when this node last reported a failure."""
    # `tempfile` would test each directory by writing to it. systemd separates several directories with colons.
    choices = (environ.get(name) for name in ("RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR", "TMPDIR"))
    directory = next(filter(None, choices), "/tmp").partition(":")[0]  # noqa: S108 - in memory on a card
    return Path(directory, f"shoal-failed-{incarnation}")


async def report_failure(notifications: Mapping[str, Notification], marker: Path, now_s: float) -> None:
    """Send each URL its notification within `LIMIT_S`, unless a failure was reported within the last hour."""
    errors = dict.fromkeys(notifications, "the time ran out")

    async def notify(url: str) -> None:
        while (error := await send(url, notifications[url])) is not None:
            errors[url] = error
            await asyncio.sleep(RETRY_S)
        del errors[url]
        # Only the first successful delivery writes the marker.
        if len(errors) == len(notifications) - 1:
            await asyncio.to_thread(_mark, marker, now_s)

    with suppress(TimeoutError):
        async with asyncio.timeout(LIMIT_S):
            if await asyncio.to_thread(_is_recent, marker, now_s):
                return
            await asyncio.gather(*map(notify, notifications))
    for url, error in errors.items():
        _log.warning("%s could not be told that the node stops: %s", hide_secrets(url), error)


def _is_recent(marker: Path, now_s: float) -> bool:
    try:
        found = marker.lstat()
    except OSError:
        return False
    # In a shared directory, another user's file must not silence the node.
    return found.st_uid == user_id() and abs(now_s - found.st_mtime) < QUIET_S


def _mark(marker: Path, now_s: float) -> None:
    try:
        # A new file is created exclusively, so that a link which another user has put there is not followed.
        marker.unlink(missing_ok=True)
        marker.touch(0o600, exist_ok=False)
        os.utime(marker, (now_s, now_s))
    except OSError as error:
        _log.warning("the next failure will be reported too, even within the hour: %s", error)
