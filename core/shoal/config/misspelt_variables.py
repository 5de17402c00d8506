"""Refuses an environment variable that is nearly a setting's, because that setting would silently be missing."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from shoal.config.converters import one_line
from shoal.errors import ConfigError

_SERVICE_ADDRESSES: Final = ("tcp://", "udp://", "sctp://")
"""Kubernetes sets `NAME_PORT` to such an address for each service. No setting takes one."""


def refuse_misspelt(environ: Mapping[str, str], settings: Collection[str], others: Collection[str]) -> None:
    """Raise ConfigError for a variable that differs from one of `settings` only in underscores or one letter.

    `others` are the further variables that have a meaning.
    """
    by_letters = {name.replace("_", ""): name for name in settings}
    for name, value in sorted(environ.items()):
        if name in settings or name in others or not value or value.startswith(_SERVICE_ADDRESSES):
            continue
        letters = name.replace("_", "")
        near = (setting for known, setting in by_letters.items() if _differ_by_one(letters, known))
        if meant := by_letters.get(letters) or next(near, None):
            raise ConfigError(one_line(name), f"is not known, did you mean {meant}? Rename or unset it")


def _differ_by_one(first: str, second: str) -> bool:
    """Return whether one letter is added, missing or replaced."""
    if len(first) == len(second):
        return sum(map(str.__ne__, first, second)) == 1
    shorter, longer = sorted((first, second), key=len)
    return len(longer) == len(shorter) + 1 and any(
        longer[:at] + longer[at + 1 :] == shorter for at in range(len(longer))
    )
