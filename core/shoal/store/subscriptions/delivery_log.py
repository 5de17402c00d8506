"""Log messages and telemetry about the delivery of one subscription."""

from __future__ import annotations

import logging

from shoal import telemetry
from shoal.base.text import escape_controls
from shoal.model.delivery.window import Item

_log = logging.getLogger(__name__)


class DeliveryLog:
    """Reports about the subscription `name` of a store."""

    def __init__(self, store: str, name: str) -> None:
        self._store = store
        self._name = name
        self._has_told_of_time = False

    def overdue(self, item: Item, ack_timeout_ms: int) -> None:
        """A consumer has kept an event for too long. Logged once, because a setting or the consumer must be changed."""
        if not self._has_told_of_time:
            self._has_told_of_time = True
            _log.warning(
                "subscription %r: consumer %r has not acked %s@%d within ack_timeout_ms, %d ms, so others may take it. "
                "If the work takes longer, extend the event meanwhile (subscription.run does), or raise ack_timeout_ms",
                *(self._name, item.consumer, escape_controls(item.stream_id), item.version, ack_timeout_ms),
            )

    def waits(self, consumer: str, active: str, consumer_timeout_ms: int) -> None:
        """A consumer gets no events while another one is active."""
        _log.info(
            "subscription %r: consumer %r waits: %r is the active one, until it leaves, its connection ends, or it is "
            "not heard of for consumer_timeout_ms, %d ms",
            *(self._name, consumer, active, consumer_timeout_ms),
        )

    def delivered(self, count: int) -> None:
        """Events were sent to a consumer."""
        if count and telemetry.enabled(telemetry.SUBSCRIPTION_EVENT_DELIVERED):
            telemetry.emit(
                telemetry.SUBSCRIPTION_EVENT_DELIVERED,
                {"count": count},
                {
                    "store_id": self._store,
                    "subscription_id": self._name,
                    "topic": f"{self._store}:{self._name}",
                },
            )
