"""Decides which leases end when the ack timeout of an event expires.

- If the consumer has already moved on to a later event, only this event's lease ends.
- If the consumer was active within the last ack timeout, the event's timeout is extended, and no lease ends.
- Otherwise this event's lease ends, and so do the leases of the events that were sent after it.
- As an exception, an event on its last retry stays leased until its consumer leaves or starts a new request.
"""

from __future__ import annotations

from shoal.model.delivery.consumers import Consumers
from shoal.model.delivery.window import LEASED, Item, Window
from shoal.types import SubscriptionOptions


def expire_lease(
    item: Item, window: Window, consumers: Consumers, options: SubscriptionOptions, now_ms: int
) -> list[Item] | None:
    """Return the events whose leases end because `item` timed out, or None if its timeout was extended instead.

    The caller must make the returned events ready for redelivery.
    """
    grant, ended = item.grant, [item]
    if item is grant.current:
        extended_ms = consumers.last_seen_ms(grant) + options.ack_timeout_ms
        if extended_ms > now_ms:
            window.set_deadline(item, LEASED, extended_ms)
            return None
        if item.failures >= options.max_retries and consumers.is_latest_call(grant):
            window.set_deadline(item, LEASED, now_ms + options.ack_timeout_ms)
            ended.clear()
        ended += [each for each in grant.ahead if each.state == LEASED and each.grant is grant]
        grant.ahead.clear()
        grant.lapsed += ended
        consumers.mark_late(grant, now_ms)
    if item in ended:
        item.pending_failure = f"not acked in {options.ack_timeout_ms} ms"
    return ended
