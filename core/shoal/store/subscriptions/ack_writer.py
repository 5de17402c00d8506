"""Writes consumers' acks and nacks to the replicated log, one `Settle` command at a time."""

from __future__ import annotations

import asyncio
from typing import Any

from shoal.base.futures import fail, resolve
from shoal.errors import NotFound, ShoalError
from shoal.model.delivery.settlement import Settlement
from shoal.model.machine.commands import Settle
from shoal.store.pipeline.context import StoreContext

COMMAND_BYTES = 64
POSITION_BYTES = 10


class AckWriter:
    """Replicates a subscription's acks and nacks as `Settle` commands, and tracks the waiting callers.

    Call `request`, `submit` and `finish` in that order. A reset of the subscription requires a new writer.
    """

    def __init__(self, context: StoreContext, name: str, generation: int) -> None:
        self._context = context
        self._name = name
        self._generation = generation
        self.requested: asyncio.Future[int] | None = None
        """The future for the next `Settle` command, which is not submitted yet. All waiting callers share it."""
        self.in_flight: asyncio.Future[int] | None = None
        """The future for the command that was submitted and is not applied yet."""

    @property
    def idle(self) -> bool:
        """Whether no `Settle` command is waiting to be submitted, and none is in flight."""
        return self.requested is None and self.in_flight is None

    def request(self) -> asyncio.Future[int]:
        """Ask for the pending acks to be replicated, and return a future for the resulting checkpoint."""
        if self.requested is None:
            self.requested = asyncio.get_running_loop().create_future()
        return self.requested

    def submit(self, settlement: Settlement) -> asyncio.Future[Any]:
        """Submit the pending acks and parks as a `Settle` command. Raises ShoalError if it is refused.

        Call `finish` afterwards, even after an error.
        """
        self.in_flight, self.requested = self.requested, None
        command = Settle(
            self._context.name,
            self._name,
            self._generation,
            settlement.checkpoint,
            settlement.settled,
            settlement.park,
            settlement.unpark,
            settlement.attempts,
        )
        return self._context.submit(command, self._name, _size(settlement))

    def finish(self, checkpoint: int, error: BaseException | None) -> None:
        """Complete the future of the `Settle` command in flight: fail it with `error`, or else return `checkpoint`."""
        waiting, self.in_flight = self.in_flight, None
        if waiting is None:
            return
        if error is None:
            resolve(waiting, checkpoint)
        elif isinstance(error, NotFound):
            fail(waiting, NotFound("the subscription was deleted or reset meanwhile", **error.facts))
        else:
            fail(waiting, error)

    def stop(self, error: ShoalError) -> None:
        """Cancel the `Settle` command that is not submitted yet, and fail the callers that wait for it with `error`."""
        waiting, self.requested = self.requested, None
        if waiting is not None:
            fail(waiting, error)


def _size(settlement: Settlement) -> int:
    positions = len(settlement.settled) + len(settlement.unpark) + 2 * len(settlement.attempts)
    parked = sum(len(each.stream_id) + len(each.reason) + POSITION_BYTES for each in settlement.park)
    return COMMAND_BYTES + POSITION_BYTES * positions + parked
