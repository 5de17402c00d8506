"""Publishes a notification to an MQTT broker."""

from __future__ import annotations

from contextlib import closing

import msgspec
from paho.mqtt.reasoncodes import ReasonCode

from shoal.features.alarms.notify.outcome import Outcome
from shoal.features.alarms.notify.targets import Topic
from shoal.features.alarms.views import Notification
from shoal.outbound.attempt import Attempt
from shoal.outbound.mqtt import CLOSED_ON_PUBLISH, MESSAGE_REFUSALS, ConnectionEnded, connect


def publish(target: Topic, notification: Notification, attempt: Attempt) -> Outcome:
    """Publish a notification at QoS 1, and wait for the broker's acknowledgement. Raises ExchangeFailed, OSError."""
    reasons: list[ReasonCode] = []
    with closing(connect(target.server, attempt)) as connection:
        connection.on_publish = lambda _client, _data, _id, reason, _properties: reasons.append(reason)
        connection.publish(target.name, msgspec.json.encode(notification), qos=1)
        try:
            connection.read_until(lambda: bool(reasons), CLOSED_ON_PUBLISH)
        except ConnectionEnded as error:
            if error.reason is None:
                raise
            reasons.append(error.reason)
    if not reasons[0].is_failure:
        return Outcome("delivered")
    name = str(reasons[0])
    problem = f"the broker refused the message for this topic: {name.lower()}"
    return Outcome("refused" if name in MESSAGE_REFUSALS else "failed", problem)
