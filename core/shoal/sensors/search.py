"""Finds streams by any part of their id, title or group."""

# A stream's title and group are computed from its id and two *layers*: its *description*, and the user's *override* of
# that. In the index, `exact` has the descriptions of single streams, and `patterns` those whose `stream` has wildcards.
#
# A `StreamSearch` can test only ids. It accepts an id that contains all `words`, or is one of `or_ids`, or matches one
# of `or_patterns`. Every word of a title or group comes from the id or from a layer. So `words` finds the streams that
# match by their ids alone, and the other two must add those that need a layer to match.

from __future__ import annotations

from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.machine.retention_policies import share_streams
from shoal.sensors.shown import heading
from shoal.store.common.ports import StreamSearch


def matches(index: DescriptionIndex, stream_id: str, text: str) -> bool:
    """Whether the stream's id, title or group contains `text`, in any case."""
    title, group, _ = heading(stream_id, *index.layers(stream_id))
    return any(text.casefold() in each.casefold() for each in (stream_id, title, group or ""))


def with_candidates(search: StreamSearch, index: DescriptionIndex, text: str) -> StreamSearch:
    """Narrow `search` to streams that may match `text`. The caller must still check each one with `matches`."""
    words = text.split()
    patterns = []
    # `with_device` adds the name and the group that other descriptions give to the same device.
    for each in map(index.with_device, index.patterns):
        labels = (field.label or field.quantity for field in each.fields.values())
        described = " ".join(filter(None, (each.title, each.group, each.device_name, *labels))).casefold()
        # One word suffices, because the others may come from the stream's id.
        if any(word.casefold() in described for word in words):
            patterns.append(each.stream)
    matching_ids = [name for name in {*index.exact, *index.overrides} if matches(index, name, text)]
    return search._replace(words=words, or_ids=matching_ids, or_patterns=patterns)


def only_described(search: StreamSearch, index: DescriptionIndex) -> StreamSearch:
    """Narrow `search` to the streams that have a description or an override."""
    within = f"{search.prefix or ''}*"
    # Leave out the patterns that cannot match any id with the search's prefix.
    patterns = [each.stream for each in index.patterns if share_streams(each.stream, within)]
    # With `words=None`, only `or_ids` and `or_patterns` count. An empty list of words would accept every id.
    return search._replace(words=None, or_ids=[*index.exact, *index.overrides], or_patterns=patterns)
