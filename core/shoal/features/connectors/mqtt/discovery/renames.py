"""Notices when Zigbee2MQTT renames a device, so that the new stream continues the former one."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from shoal.model.descriptions.types import StreamDescription

SOURCE: Final = "$renames"
"""The source under which renames are stored. They outlast the device lists, because a device may be renamed again."""
KEPT: Final = 1_000

Sources = Mapping[str, Sequence[StreamDescription]]
"""Descriptions by their source, such as the topic on which Zigbee2MQTT publishes its list of devices."""


class Renames:
    """The renames of one input. In all descriptions, `stream` is the id of one of that input's streams."""

    def __init__(self, stored: Sources) -> None:
        self._former = {each.stream: each.continues for each in stored.get(SOURCE, ()) if each.continues}
        """Maps the stream of a renamed device to the stream that it had before."""
        self._streams: dict[str, dict[str, str]] = {}
        """For each list of devices, the current stream of each device."""
        self.follow(stored)

    def follow(self, changed: Sources) -> dict[str, list[StreamDescription]]:
        """Take in the sources that have changed, and return `SOURCE` with its descriptions if it changes too."""
        before = dict(self._former)
        for source in (each for each in changed if each.endswith("/bridge/devices")):
            known = self._streams.pop(source, {})
            if streams := {each.device: each.stream for each in changed[source] if each.device}:
                self._streams[source] = streams
            for device, stream in streams.items():
                if (former := known.get(device, stream)) == stream:
                    continue
                if before.get(former) == stream:  # the device has its old name again
                    self._former.pop(former, None)
                self._former.setdefault(stream, former)
        self._former = dict([*self._former.items()][-KEPT:])
        if self._former == before:
            return {}
        return {SOURCE: [StreamDescription(new, continues=old) for new, old in self._former.items()]}
