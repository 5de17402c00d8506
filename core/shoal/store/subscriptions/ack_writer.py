"""Replicates what consumers settle. Each turn of the event loop makes one command, and only one waits at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from shoal.base.futures import fail, resolve
from shoal.errors import NotFound, ShoalError
from shoal.model.delivery.delivery import Delivery
from shoal.model.delivery.settlement import Settlement
from shoal.model.machine.commands import Settle
from shoal.store.pipeline.context import StoreContext

COMMAND_BYTES = 64
POSITION_BYTES = 10


class AckWriter:
    """Replicates the changes of one subscription. `settled` is called after each attempt with its success."""

    def __init__(
        self, context: StoreContext, name: str, delivery: Delivery, settled: Callable[[bool], None]
    ) -> None:
        self._context = context
        self._name = name
        self._delivery = delivery
        self._settled = settled
        self._loop = asyncio.get_running_loop()
        self._due: asyncio.Future[int] | None = None
        self._under_way: asyncio.Future[int] | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def idle(self) -> bool:
        """Whether no changes are waiting or being decided."""
        return self._due is None and self._under_way is None and self._timer is None

    def soon(self) -> asyncio.Future[int]:
        """Replicate the changes together with others of this turn. The result is the checkpoint after that."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._due is None:
            self._due = self._loop.create_future()
            if self._under_way is None:
                self._loop.call_soon(self._propose)
        return self._due

    def later(self, delay_ms: int) -> None:
        """Replicate the changes within `delay_ms`."""
        if self._timer is None and self._due is None:
            self._timer = self._loop.call_later(delay_ms / 1_000, self._ring)

    def _ring(self) -> None:
        self._timer = None
        self.soon()

    def _propose(self) -> None:
        due, self._due = self._due, None
        if due is None:
            return
        self._under_way = due
        settlement = self._delivery.take_settlement()
        command = Settle(
            self._context.name,
            self._name,
            self._delivery.life,
            settlement.checkpoint,
            settlement.settled,
            settlement.park,
            settlement.unpark,
            settlement.attempts,
        )
        try:
            decided = self._context.submit(command, self._name, _size(settlement))
        except ShoalError as error:
            self._over(error)
        else:
            decided.add_done_callback(self._on_decided)

    def _on_decided(self, decided: asyncio.Future[Any]) -> None:
        error = asyncio.CancelledError() if decided.cancelled() else decided.exception()
        self._over(error)

    def _over(self, error: BaseException | None) -> None:
        group, self._under_way = self._under_way, None
        if error is None:
            self._delivery.confirm()
        else:
            self._delivery.revert(self._context.now_ms())
        if group is not None:
            if error is None:
                resolve(group, self._delivery.checkpoint)
            else:
                fail(group, _explained(error))
        if self._due is not None:
            self._loop.call_soon(self._propose)
        self._settled(error is None)

    async def flush(self) -> None:
        """Replicate any waiting changes. Raises the error of the command."""
        if self._timer is not None or self._due is not None or self._delivery.unreplicated:
            await asyncio.shield(self.soon())
        elif self._under_way is not None:
            await asyncio.shield(self._under_way)

    def stop(self, error: ShoalError) -> None:
        """End the replication, because the delivery has ended. Waiting callers get the error."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        due, self._due = self._due, None
        if due is not None:
            fail(due, error)


def _size(settlement: Settlement) -> int:
    positions = len(settlement.settled) + len(settlement.unpark) + 2 * len(settlement.attempts)
    parked = sum(len(each.stream_id) + len(each.reason) + POSITION_BYTES for each in settlement.park)
    return COMMAND_BYTES + POSITION_BYTES * positions + parked


def _explained(error: BaseException) -> BaseException:
    """The error for consumers. A life that has ended means that the subscription was deleted or reset."""
    if isinstance(error, NotFound):
        return NotFound("the subscription was deleted or reset meanwhile", **error.facts)
    return error
