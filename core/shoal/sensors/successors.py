"""Finds the streams that have taken over from a sensor that was renamed or replaced."""

from __future__ import annotations

from functools import lru_cache

from shoal.model.descriptions.index import DescriptionIndex


@lru_cache(maxsize=1)
def successors(index: DescriptionIndex) -> dict[str, list[str]]:
    """Map each stream that another continues to all that follow it, the nearest first."""
    chosen = {each.continues for each in index.overrides.values()}

    def is_former(name: str) -> bool:  # after a rename, another device may have taken the name
        return name in chosen or not any(each.device for each in index.exact.get(name, ()))

    steps = [
        (distance, former, name)
        for name in {*index.exact, *index.overrides}
        for distance, former in enumerate(index.chain(name, is_former)[1:])
    ]
    found: dict[str, list[str]] = {}
    for _, former, name in sorted(steps):
        found.setdefault(former, []).append(name)
    return found
