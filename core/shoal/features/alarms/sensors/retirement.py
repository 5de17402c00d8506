"""Decides whether a sensor that has stopped reporting was retired. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable

from shoal.features.alarms.evaluation import short
from shoal.model.descriptions.index import DescriptionIndex
from shoal.sensors.successors import successors


def why_retired(
    index: DescriptionIndex, stream_id: str, fate: str, is_watched: Callable[[str], bool]
) -> str | None:
    """Return why an alarm stops watching a stream, or None if it must keep watching.

    `fate` says what became of the stream, such as `silent`. The result completes a sentence that begins with its title.
    A sensor that has merely vanished is not retired, because the leak that it reported may have drowned it.
    """
    if successor := next(filter(is_watched, successors(index).get(stream_id, ())), None):
        return f"is continued by {short(successor)}, which this alarm watches"
    if (override := index.overrides.get(stream_id)) and override.hidden:
        return f"is hidden and {fate}, so it is no longer watched"
    return None
