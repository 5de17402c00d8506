"""The refusal of a command that must be prepared again."""

from typing import Final

from shoal.errors import Unavailable

ATTEMPTS: Final = 8
"""How often in a row a command may be refused as outdated before the caller is told to try again."""


class Outdated(Unavailable):
    """Something that a command was prepared from has changed. The command did nothing."""

    def __init__(self) -> None:
        super().__init__(
            "subscriptions, roll-ups or retention policies keep changing during the removal: try again",
            outdated=True,
        )
