"""The oldest release that this release works with."""

from __future__ import annotations

from typing import Final

OLDEST_RUNNING: Final = 9
"""The level of the previous release. A leader raises a lower level to it, and no peer below it is admitted."""
OLDEST_RELEASE: Final = "0.10"
"""The release that brought `OLDEST_RUNNING`."""


def is_too_old(supported: int) -> bool:
    """Return whether a peer that supports levels up to `supported` is refused. 0 means that the level is unknown."""
    return 0 < supported < OLDEST_RUNNING


def describe_too_old(names: str) -> str:
    """Say why peers are refused, and how to upgrade them."""
    return (
        f"the release on {names} is older than {OLDEST_RELEASE}, and is refused. Upgrade shoal there, and keep the "
        f"data. To keep a cluster serving meanwhile, first upgrade all its members to {OLDEST_RELEASE}: "
        "see `shoal manual changelog`"
    )
