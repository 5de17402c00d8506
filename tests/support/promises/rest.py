"""Ends a run: nothing fails any more, so every event must be processed, or be accounted for."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from tests.support.promises.observer import Listing, Observer

CONSUMER: Final = "last"
PAUSES: Final = 5
"""How often the last consumer waits in vain for events that the store reports as due."""

Pause = Callable[[], Awaitable[None]]


async def come_to_rest(
    observer: Observer, consumers: Iterable[str], streams: Iterable[str], pause: Pause
) -> None:
    """Replace `consumers` by one that never fails, replay what is parked, and see whether `streams` continue.

    `pause` must outlast the delay of a retry, and that of a lazy acknowledgement.
    """
    observer.history.note("nothing fails from here on")
    for consumer in consumers:
        await observer.leave(consumer)
    if (await _work_off(observer, pause)).parked:
        await observer.replay()
    for stream in streams:
        await observer.append(stream)
    await _work_off(observer, pause)
    await observer.wait_for()
    await observer.is_idle()
    await observer.read()


async def _work_off(observer: Observer, pause: Pause) -> Listing:
    pauses = 0
    # A store that hands out the same events endlessly must not keep the checker from saying so.
    for _ in range(10 * observer.head + PAUSES):
        if batch := await observer.pull(CONSUMER, 100):
            await observer.answer("ack", *batch)
            pauses = 0
        elif pauses == PAUSES or (await observer.is_idle() and not (await observer.parked()).replaying):
            break
        else:
            pauses += 1
            await pause()
    return await observer.parked(at_rest=True)
