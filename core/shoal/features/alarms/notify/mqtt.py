"""Publishes a notification to an MQTT broker."""

from __future__ import annotations

from contextlib import closing

import msgspec

from shoal.features.alarms.notify.outcome import Delivery, Outcome
from shoal.features.alarms.notify.targets import Topic
from shoal.outbound.attempt import Attempt
from shoal.outbound.mqtt import CLOSED_ON_PUBLISH, MESSAGE_REFUSALS, ConnectionEnded, connect


def transmit(target: Topic, delivery: Delivery, attempt: Attempt) -> Outcome:
    """Publish a notification at QoS 1, and wait for the broker's acknowledgement. Raises ExchangeFailed, OSError."""
    silence_s = attempt.left_s()
    with closing(connect(target.server, attempt)) as connection:
        attempt.allow(silence_s)
        connection.publish(target.name, msgspec.json.encode(delivery.notification.body()), qos=1)
        try:
            connection.read_until(lambda: bool(connection.publish_results), CLOSED_ON_PUBLISH)
            _, reason = connection.publish_results[0]
        except ConnectionEnded as error:
            if error.reason is None:
                raise
            reason = error.reason
    if not reason.is_failure:
        return Outcome("delivered")
    name = str(reason)
    problem = f"the broker refused the message for this topic: {name.lower()}"
    return Outcome("refused" if name in MESSAGE_REFUSALS else "failed", problem)
