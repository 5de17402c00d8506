"""An unreliable link: a call may be lost or arrive twice, and its response may be lost."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from shoal.errors import Timeout, Unreachable

T = TypeVar("T")


class LossyLink:
    """A link that loses calls, duplicates calls and loses responses, each with the probability `loss`."""

    def __init__(self, rng: random.Random, loss: float) -> None:
        self._rng = rng
        self.loss = loss
        self.lost_calls = 0
        self.lost_responses = 0
        self.repeated = 0

    async def call(self, function: Callable[[], Awaitable[T]], *, repeatable: bool = True) -> T:
        """Call `function` over the link. Raises Unreachable for a lost request, and Timeout for a lost response."""
        if self._rng.random() < self.loss:
            self.lost_calls += 1
            raise Unreachable("the call was lost")
        response = await function()
        if repeatable and self._rng.random() < self.loss:
            self.repeated += 1
            response = await function()
        if self._rng.random() < self.loss:
            self.lost_responses += 1
            raise Timeout("the response was lost", outcome="unknown")
        return response
