"""Lets one stream fail for a while, so that the checker can see whether the subscription makes progress meanwhile."""

from __future__ import annotations

from typing import Final, Literal

from tests.support.promises.observer import Observer
from tests.support.promises.rest import Pause

CONSUMER: Final = "unlucky"
HEALTHY_STREAM: Final = "z"
PASSES: Final = 1
"""How often other events may pass a retry that is due. The driver must shrink the store's threshold to this."""
PULLS_PER_EVENT: Final = 3 + PASSES
"""An event needs three deliveries to show that it is retried after its second failure."""

Failure = Literal["retry", "timeout"]


async def outage(observer: Observer, stream: str, failure: Failure, pause: Pause) -> None:
    """Fail at every event of `stream`, and acknowledge the others, while new healthy events keep arriving.

    No other consumer may be connected. `pause` must outlast a lease and the delay of a retry, so that a retry and a new
    event compete for each pull.
    """
    with observer.history.record("outage", stream=stream) as call:
        for _ in range(PULLS_PER_EVENT * observer.head):
            await observer.append(HEALTHY_STREAM)
            # A consumer that hangs never reaches the rest of its batch.
            for leased in await observer.pull(CONSUMER, 2 if failure == "timeout" else 1):
                if leased.event.stream != stream:
                    await observer.answer("ack", leased)
                elif failure == "retry":
                    await observer.answer("retry", leased)
                else:
                    break
            await pause()
        await observer.leave(CONSUMER)
        await pause()
        call.result = await observer.figures()
