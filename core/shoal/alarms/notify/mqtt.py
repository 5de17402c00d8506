"""Publishes a notification as JSON to an MQTT broker, with QoS 1. It blocks."""

from __future__ import annotations

from contextlib import closing
from typing import Final

import msgspec
from paho.mqtt.reasoncodes import ReasonCode

from shoal.alarms.notify.attempt import Attempt, Outcome
from shoal.alarms.notify.broker import ConnectionEnded, connect
from shoal.alarms.notify.targets import Topic
from shoal.alarms.views import Notification

_ABOUT_THE_MESSAGE: Final = ("Packet too large", "Payload format invalid")
_CLOSED_ON_PUBLISH: Final = "check that this user may publish to the topic, and the broker's size limit"


def publish(target: Topic, notification: Notification, attempt: Attempt) -> Outcome:
    """The message is delivered when the broker acknowledges it without an error. Raises NotDelivered, OSError."""
    reasons: list[ReasonCode] = []
    with closing(connect(target.server, attempt)) as connection:
        connection.on_publish = lambda _client, _data, _id, reason, _properties: reasons.append(reason)
        connection.publish(target.name, msgspec.json.encode(notification), qos=1)
        try:
            connection.read_until(lambda: bool(reasons), _CLOSED_ON_PUBLISH)
        except ConnectionEnded as error:
            if error.reason is None:
                raise
            reasons.append(error.reason)
    if not reasons[0].is_failure:
        return Outcome("delivered")
    name = str(reasons[0])
    problem = f"the broker refused the message for this topic: {name.lower()}"
    return Outcome("refused" if name in _ABOUT_THE_MESSAGE else "failed", problem)
