"""Finds streams by any part of their id, title or group."""

from __future__ import annotations

from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.machine.retention_policies import share_streams
from shoal.model.series.latest import StreamSearch
from shoal.sensors.shown import heading


def matches(index: DescriptionIndex, stream_id: str, text: str) -> bool:
    """Whether the stream's id, title or group contains `text`, in any case."""
    title, group, _ = heading(stream_id, *index.layers(stream_id))
    return any(text.casefold() in each.casefold() for each in (stream_id, title, group or ""))


def with_candidates(search: StreamSearch, index: DescriptionIndex, text: str) -> StreamSearch:
    """Narrow `search` to streams that may match `text`. The caller must still check each one with `matches`."""
    words = text.split()
    patterns = []
    for each in map(index.with_device, index.patterns):
        labels = (field.label or field.quantity for field in each.fields.values())
        said = " ".join(filter(None, (each.title, each.group, each.device_name, *labels))).casefold()
        if any(word.casefold() in said for word in words):
            patterns.append(each.stream)
    named = [name for name in {*index.exact, *index.overrides} if matches(index, name, text)]
    return search._replace(words=words, or_ids=named, or_patterns=patterns)


def only_described(search: StreamSearch, index: DescriptionIndex) -> StreamSearch:
    """Narrow `search` to the streams that have a description or an override."""
    within = f"{search.prefix or ''}*"
    patterns = [each.stream for each in index.patterns if share_streams(each.stream, within)]
    return search._replace(words=None, or_ids=[*index.exact, *index.overrides], or_patterns=patterns)
