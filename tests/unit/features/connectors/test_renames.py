"""The links between the streams of a renamed Zigbee device."""

from __future__ import annotations

from shoal.features.connectors.mqtt.discovery.renames import SOURCE, Renames
from shoal.model.descriptions.types import StreamDescription


def named(stream):
    return {"zigbee2mqtt/bridge/devices": [StreamDescription(stream, device="one")]}


def test_a_device_that_gets_its_old_name_again_continues_the_abandoned_one():
    renames = Renames(named("cellar"))
    for new, old in (("basement", "cellar"), ("cellar", "basement")) * 2:
        assert renames.follow(named(new)) == {SOURCE: [StreamDescription(new, continues=old)]}
