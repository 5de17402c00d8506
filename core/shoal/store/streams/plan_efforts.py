"""How much work the plan of a retention policy may take, for each kind of caller."""

from __future__ import annotations

from typing import Final, NamedTuple

from shoal.store.streams.near_limits import MOST_STREAMS


class Effort(NamedTuple):
    """How far a plan goes. It examines at most `streams`, and ends after about `seconds`.

    Without `amounts`, only its notes are complete. Only a `thorough` plan checks the archives, and fails at a damaged
    stream.
    """

    streams: int
    seconds: float
    amounts: bool
    thorough: bool


PREVIEW: Final = Effort(2_000, 5.0, amounts=True, thorough=True)
STATUS: Final = Effort(2_000, 2.0, amounts=False, thorough=True)
REVIEW: Final = Effort(MOST_STREAMS, 600.0, amounts=False, thorough=False)
"""Nobody waits for the review in the background, so it finds what the others do not reach."""
