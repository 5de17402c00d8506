"""Ends a run: nothing fails any more, so every event must be processed, or be accounted for."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from tests.support.promises.history import Ref
from tests.support.promises.observer import Listing, Observer

CONSUMER: Final = "last"
PAUSES: Final = 5
"""How often the last consumer waits in vain for events that the store reports as due."""

Pause = Callable[[], Awaitable[None]]


async def come_to_rest(
    observer: Observer, consumers: Iterable[str], streams: Iterable[str], pause: Pause
) -> None:
    """Replace `consumers` by one that never fails, replay the parked heads, and see whether `streams` continue.

    `pause` must outlast the delay of a retry, and that of a lazy acknowledgement.
    """
    observer.history.note("nothing fails from here on")
    for consumer in consumers:
        await observer.leave(consumer)
    # An event that was parked for a reason of its own becomes the head when the one before it is replayed.
    for _ in range(observer.head):
        if not (heads := _heads(observer, await _work_off(observer, pause))):
            break
        for head in heads:
            await observer.replay(head)
    for stream in streams:
        await observer.append(stream)
    await _work_off(observer, pause)
    await observer.wait_for()
    await observer.is_idle()
    await observer.read()


def _heads(observer: Observer, listing: Listing) -> list[Ref]:
    """Return the parked events that wait for no other one."""
    if not observer.history.options.ordered:
        return listing.parked
    return sorted({each.stream: each for each in reversed(listing.parked)}.values())


async def _work_off(observer: Observer, pause: Pause) -> Listing:
    pauses = 0
    # A store that hands out the same events endlessly must not keep the checker from saying so.
    for _ in range(10 * observer.head + PAUSES):
        if batch := await observer.pull(CONSUMER, 100):
            await observer.answer("ack", *batch)
            pauses = 0
        elif pauses == PAUSES or await observer.is_idle():
            break
        else:
            pauses += 1
            await pause()
    return await observer.parked(at_rest=True)
