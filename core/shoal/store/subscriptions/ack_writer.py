"""Writes consumers' acks and nacks to the replicated log, one `Settle` command at a time."""

# A `Delivery` is the leader's state of a subscription in memory, which an ack changes at once. For example, three
# consumers ack in the same iteration of the event loop:
#
# 1. Each calls `request`, and all get the future `requested`.
# 2. `_submit` takes all changes out of the `Delivery` as one `Settlement`. The future becomes `in_flight`, and later
#    acks share a new `requested`.
# 3. `_finish` confirms the settlement. After an error it reverts it, so that its events are unsettled again.
#
# A reset gives the subscription another `generation`, and sets `is_replaced` in the old `Delivery`. A command of the
# old generation then fails with NotFound.

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from shoal.base.futures import fail, resolve
from shoal.errors import NotFound, ShoalError
from shoal.model.delivery.settlement import Settlement
from shoal.model.machine.commands import Settle
from shoal.store.common.loop import Timer
from shoal.store.pipeline.context import StoreContext

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery

# These estimate the size of a command: a fixed part, and a part for each position that it lists.
COMMAND_BYTES = 64
POSITION_BYTES = 10


class AckWriter:
    """Replicates the changes of one `Delivery`, and then confirms or reverts them there.

    A *lazy* ack is replicated later, within `checkpoint_interval_ms`. While `is_awaited` returns true, no ack is lazy.
    `on_written` is called after each command, with its error or None.
    """

    def __init__(
        self,
        context: StoreContext,
        name: str,
        delivery: Delivery,
        *,
        is_awaited: Callable[[], bool],
        is_running: Callable[[], bool],
        on_written: Callable[[BaseException | None], None],
    ) -> None:
        self._context = context
        self._loop = context.loop
        self._name = name
        self._delivery = delivery
        self._is_awaited = is_awaited
        self._is_running = is_running
        self._on_written = on_written
        self._lazy_timer: Timer | None = None
        self._stop_error: ShoalError | None = None
        self.requested: asyncio.Future[int] | None = None
        """The future for the next `Settle` command, which is not submitted yet. All waiting callers share it."""
        self.in_flight: asyncio.Future[int] | None = None
        """The future for the command that was submitted and is not applied yet."""

    @property
    def idle(self) -> bool:
        """Whether no `Settle` command is waiting to be submitted, and none is in flight."""
        return self.requested is None and self.in_flight is None

    @property
    def is_replicating(self) -> bool:
        """Whether a `Settle` command is postponed, requested or in flight."""
        return not self.idle or self._lazy_timer is not None

    def schedule(self) -> None:
        """Schedule replication of any unreplicated changes, without waiting for the result."""
        if self._delivery.unreplicated and self._is_running() and not self.postpone_if_lazy():
            self.request()

    def postpone_if_lazy(self) -> bool:
        """If acks are lazy, replicate the changes within `checkpoint_interval_ms`, and return True."""
        options = self._delivery.options
        if options.ack_durability != "lazy" or self._is_awaited():
            return False
        if self._lazy_timer is None and self.requested is None:
            self._lazy_timer = self._loop.call_later(options.checkpoint_interval_ms / 1_000, self.request)
        return True

    def request(self) -> asyncio.Future[int]:
        """Schedule one command for the changes of this iteration of the event loop. Its result is the checkpoint."""
        self._cancel_lazy_timer()
        if self._stop_error is not None:
            refused = asyncio.get_running_loop().create_future()
            fail(refused, self._stop_error)
            return refused
        # Otherwise `_submit` is already scheduled, or `_finish` schedules it after the command in flight.
        if self.idle:
            self._loop.call_soon(self._submit)
        if self.requested is None:
            self.requested = asyncio.get_running_loop().create_future()
        return self.requested

    def _cancel_lazy_timer(self) -> None:
        if self._lazy_timer is not None:
            self._lazy_timer.cancel()
            self._lazy_timer = None

    def _submit(self) -> None:
        if self.requested is None:  # the writer was stopped
            return
        if (change := self._context.selector_changes.get(self._name)) is not None:
            # A checkpoint that is found with the old selector could pass events of the new one.
            change.add_done_callback(lambda _: self._submit())
            return
        settlement = self._delivery.take_settlement()
        self.in_flight, self.requested = self.requested, None
        command = Settle(
            self._context.name,
            self._name,
            self._delivery.generation,
            settlement.checkpoint,
            settlement.settled,
            settlement.park,
            settlement.unpark,
            settlement.attempts,
        )
        try:
            self._context.submit(command, self._name, _size(settlement)).add_done_callback(self._on_decided)
        except ShoalError as error:
            self._finish(error)

    def _on_decided(self, decided: asyncio.Future[Any]) -> None:
        self._finish(asyncio.CancelledError() if decided.cancelled() else decided.exception())

    def _finish(self, error: BaseException | None) -> None:
        if error is None:
            self._delivery.confirm()
        else:
            self._delivery.revert(self._context.now_ms())
        waiting, self.in_flight = self.in_flight, None
        if waiting is not None:
            if error is None:
                resolve(waiting, self._delivery.checkpoint)
            elif isinstance(error, NotFound):
                fail(waiting, NotFound("the subscription was deleted or reset meanwhile", **error.facts))
            else:
                fail(waiting, error)
        if self.requested is not None:
            self._loop.call_soon(self._submit)
        self._on_written(error)

    async def store(self) -> int | None:
        """Replicate the pending changes, and return the checkpoint, or None if a reset has discarded them."""
        try:
            return await asyncio.shield(self.request())
        except NotFound:
            if not (self._delivery.is_replaced and self._is_running()):
                raise
            return None

    async def store_lazy_acks(self) -> None:
        """Replicate the acks that `ack_durability` has postponed. Raises the error if replication fails."""
        if self._lazy_timer is not None:
            await self.store()

    async def finish_storing(self) -> None:
        """Wait until the `Settle` command in flight, if there is one, has succeeded or failed."""
        if self.in_flight is not None:
            await asyncio.wait([self.in_flight])

    async def flush(self) -> None:
        """Wait until the subscription's pending changes are replicated. Raises the error if replication fails."""
        if self._lazy_timer is not None or self.requested is not None or self._delivery.unreplicated:
            await asyncio.shield(self.request())
        elif self.in_flight is not None:
            await asyncio.shield(self.in_flight)

    def stop(self, error: ShoalError) -> None:
        """Submit no further `Settle` command, and fail the callers that want one with `error`."""
        self._stop_error = error
        self._cancel_lazy_timer()
        waiting, self.requested = self.requested, None
        if waiting is not None:
            fail(waiting, error)


def _size(settlement: Settlement) -> int:
    positions = len(settlement.settled) + len(settlement.unpark) + 2 * len(settlement.attempts)
    parked = sum(len(each.stream_id) + len(each.reason) + POSITION_BYTES for each in settlement.park)
    return COMMAND_BYTES + POSITION_BYTES * positions + parked
