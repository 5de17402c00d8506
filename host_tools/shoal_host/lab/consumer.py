"""Consumers that record each request. They share a subscription, and omit some acks to test redelivery."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

from shoal.errors import ShoalError, Unavailable
from shoal_host.lab.calls import Call, Caller, placed_event
from shoal_host.lab.history import DRAIN

_PATH: Final = "/subscriptions/lab"
_DEFINITION: Final = {
    "type": "all",
    "start_from": "beginning",
    "ack_timeout_ms": 2_000,
    "max_retries": 1_000,  # high enough that the subscription never gives up on an event
    "backoff_ms": [100],
    "strategy": "round_robin",
}
_COUNT: Final = 50
_WAIT_MS: Final = 500
_PAUSE_AFTER_ERROR_S: Final = 0.1


class Consumer:
    """A subscription consumer in a lab run. Each consumer creates the shared subscription if it is missing."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._subscribed = False

    async def run(self, stop: asyncio.Event) -> None:
        """Pull and acknowledge until `stop` is set."""
        while not stop.is_set():
            if not await self.pull_and_ack():
                await asyncio.sleep(_PAUSE_AFTER_ERROR_S)

    async def pull_and_ack(self) -> list[dict[str, Any]] | None:
        """Pull one batch of events and return it, or return None if the pull failed.

        To test redelivery, about one batch in ten is left unacknowledged. The consumer that drains the subscription at
        the end of the run acknowledges every batch.
        """
        if not self._subscribed:
            subscribe = self._caller.begin("subscribe")
            if await _try_send(subscribe, "PUT", _PATH, _DEFINITION) is None:
                return None
            subscribe.end("applied")
            self._subscribed = True
        pull = self._caller.begin("pull")
        sent = {"count": _COUNT, "wait_ms": _WAIT_MS, "consumer": self._caller.name}
        response = await _try_send(pull, "POST", f"{_PATH}/pull", sent)
        if response is None:
            return None
        events: list[dict[str, Any]] = response["events"]
        pull.end("applied", events=tuple(map(placed_event, events)))
        if events and (self._caller.name == DRAIN or self._caller.rng.random() < 0.9):
            await self._ack(events)
        return events

    async def _ack(self, events: list[dict[str, Any]]) -> None:
        ack = self._caller.begin("ack", events=tuple(map(placed_event, events)))
        leases = [event["lease"] for event in events]
        if await _try_send(ack, "POST", f"{_PATH}/ack", {"leases": leases}) is not None:
            ack.end("applied")


async def drain(caller: Caller, retry_s: float) -> None:
    """Consume the remaining events after all faults have been healed.

    Raises Unavailable if every pull fails for `retry_s` seconds.
    """
    consumer = Consumer(caller)
    deadline_s = time.monotonic() + retry_s
    # An empty list means that nothing is left, and None that the pull has failed.
    while (events := await consumer.pull_and_ack()) != []:
        if events is not None:
            deadline_s = time.monotonic() + retry_s
        elif time.monotonic() >= deadline_s:
            raise Unavailable(
                f"the subscription delivered nothing for {retry_s:g} s after all faults were healed"
            )
        else:
            await asyncio.sleep(_PAUSE_AFTER_ERROR_S)


async def _try_send(call: Call, method: str, path: str, body: dict[str, Any]) -> dict[str, Any] | None:
    """Send the request and return the response body. On an error, record the error and return None."""
    try:
        return await call.send(method, path, body)
    except ShoalError:
        return None
