"""Finds what is stored about a stream, at a cost that does not depend on the number of descriptions."""

# A *description* says how to show a stream: its title, and the labels and units of its fields. An MQTT input discovers
# it on a topic, its *source*. For example, a thermometer may announce its temperature on one topic and its battery on
# another, and send both values to one stream. That stream then has two descriptions, which `described` merges. An
# *override* is what an admin has set. It is kept apart from the descriptions, and wins over them.

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import reduce
from typing import Final, TypeVar

from msgspec.structs import asdict, replace

from shoal.base.wildcard import compile_wildcard
from shoal.model.descriptions.overrides import rules_of
from shoal.model.descriptions.types import FieldDescription, FieldOverride, Override, StreamDescription
from shoal.model.series.judgement import FieldRules
from shoal.model.series.series import FieldPath, field_name, interpretations

MAX_CHAIN: Final = 8

D = TypeVar("D", FieldDescription, StreamDescription)
F = TypeVar("F", FieldDescription, FieldOverride)


class DescriptionIndex:
    """A store's descriptions and overrides at one moment. Where descriptions disagree, the earlier one wins."""

    def __init__(self, descriptions: Iterable[StreamDescription], overrides: Mapping[str, Override]) -> None:
        self.overrides = overrides
        # `exact` has the descriptions that name one stream, by its id. `patterns` has those with wildcards.
        self.exact: dict[str, list[StreamDescription]] = defaultdict(list)
        self.patterns: list[StreamDescription] = []
        self._by_ending: dict[str, list[tuple[Callable[[str], bool], StreamDescription]]] = defaultdict(list)
        """The patterns by their last level: `home/*/door` is under "door". A level with a wildcard is under ""."""
        self._devices: dict[str, tuple[str | None, str | None]] = {}
        """Maps each device's id to the first name and the first group that any description gives it."""
        self._cached: dict[str, StreamDescription] = {}
        for each in descriptions:
            if each.is_pattern:
                self.patterns.append(each)
                # The last level usually names the device, so few patterns have to be tried on a stream.
                ending = each.stream.rpartition("/")[2]
                key = "" if "*" in ending or "?" in ending else ending
                self._by_ending[key].append((compile_wildcard(each.stream), each))
            else:
                self.exact[each.stream].append(each)
            if each.device:
                name, group = self._devices.get(each.device, (None, None))
                self._devices[each.device] = name or each.device_name, group or each.group

    def layers(self, stream_id: str) -> tuple[StreamDescription, Override]:
        """Return a stream's description and its override."""
        return self.described(stream_id), self.overrides.get(stream_id, Override())

    def described(self, stream_id: str) -> StreamDescription:
        """Return what all sources together say about a stream. Those that name it win over patterns."""
        if stream_id not in self.exact:  # these are not cached, because their number has no limit
            return self._described(stream_id)
        if stream_id not in self._cached:
            self._cached[stream_id] = self._described(stream_id)
        return self._cached[stream_id]

    def _described(self, stream_id: str) -> StreamDescription:
        found = [*self.exact.get(stream_id, ())]
        for key in dict.fromkeys((stream_id.rpartition("/")[2], "")):
            found += (each for matches, each in self._by_ending.get(key, ()) if matches(stream_id))
        return self.with_device(reduce(_merged, found)) if found else StreamDescription(stream_id)

    def continued(self, stream_id: str) -> str | None:
        """Return the stream that has this stream's earlier readings, if there is one."""
        chosen = self.overrides.get(stream_id, Override()).continues
        # An override of "" means that the stream continues nothing, whatever its description says.
        return (self.described(stream_id).continues if chosen is None else chosen) or None

    def chain(self, stream_id: str, allows: Callable[[str], bool]) -> list[str]:
        """Return a stream and those that it continues, newest first, up to a repeat or one that is not allowed."""
        names = [stream_id]
        while len(names) < MAX_CHAIN and (other := self.continued(names[-1])):
            if other in names or not allows(other):
                break
            names.append(other)
        return names

    def field_override(self, stream_id: str, path: FieldPath) -> FieldOverride:
        """Return what an admin has set for the field that a series finds at `path`."""
        return field_at(self.overrides.get(stream_id, Override()).fields, path) or FieldOverride()

    def groups(self, allows: Callable[[str], bool]) -> list[str]:
        """Return the groups that are stored for the streams that `allows` accepts."""
        named = [(name, each.group) for name, described in self.exact.items() for each in described]
        named += ((name, each.group) for name, each in self.overrides.items())
        return sorted({group for name, group in named if group and allows(name)})

    def with_device(self, description: StreamDescription) -> StreamDescription:
        """Add the name and the group that other descriptions give to the same device."""
        name, group = self._devices.get(description.device or "", (None, None))
        return replace(
            description, device_name=description.device_name or name, group=description.group or group
        )


def field_at(fields: Mapping[str, F], path: FieldPath) -> F | None:
    """Return what a stream's description or override has for the field that a series finds at `path`."""
    # The path `a.b` has two interpretations: the key `b` within `a`, and the single key "a.b". The first one counts.
    return (
        next(filter(None, map(fields.get, map(field_name, interpretations(path)))), None) if fields else None
    )


def rules_in(said: StreamDescription, override: Override, path: FieldPath) -> FieldRules:
    """Return the rules for the readings of a field, given the layers of its stream."""
    described = field_at(said.fields, path)
    overridden = field_at(override.fields, path)
    if described is None and overridden is None:
        return FieldRules()
    return rules_of(described or FieldDescription(), overridden or FieldOverride())


def _merged(first: StreamDescription, second: StreamDescription) -> StreamDescription:
    fields = second.fields | first.fields
    for name in first.fields.keys() & second.fields.keys():
        # The unit "" forbids showing a unit, whereas None leaves it open. Suppose that one source shows the field
        # `battery_ok` as it is, and another calculates a percentage from it. The latter has the unit "", and its other
        # attributes do not fit the stored value either. So if only one of the two has the unit "", it is sorted last
        # and ignored. Otherwise the second fills in what the first leaves open.
        pair = sorted((first.fields[name], second.fields[name]), key=lambda each: each.unit == "")
        fields[name] = pair[0] if pair[1].unit == "" != pair[0].unit else _completed(*pair)
    return replace(_completed(first, second), fields=fields)


def _completed(first: D, second: D) -> D:
    """Return `first`, with the values of `second` in the fields that are None."""
    return replace(second, **{name: value for name, value in asdict(first).items() if value is not None})
