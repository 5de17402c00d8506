"""Finds the streams that have taken over from a sensor that was renamed or replaced."""

# A stream *continues* another if that one has its sensor's earlier readings. A stream's description can say so, and so
# can an admin's *override* of the description. If C continues B, and B continues A, the result is {A: [B, C], B: [C]}.

from __future__ import annotations

from functools import lru_cache

from shoal.model.descriptions.index import DescriptionIndex


# An index holds a store's descriptions at one moment and never changes, so the result can be cached.
@lru_cache(maxsize=1)
def successors(index: DescriptionIndex) -> dict[str, list[str]]:
    """Map each stream that another continues to all that follow it, the nearest first."""
    continued_by_admin = {each.continues for each in index.overrides.values()}

    def is_former(name: str) -> bool:
        # After a rename, another device may have taken the old name. So a stream that is still described as a device's
        # has no successor, unless an admin says so. `exact` has the descriptions without wildcards, by their streams.
        return name in continued_by_admin or not any(each.device for each in index.exact.get(name, ()))

    # `chain` returns the stream itself and then those that it continues, nearest first, while `is_former` holds.
    steps = [
        (distance, former, name)
        for name in {*index.exact, *index.overrides}
        for distance, former in enumerate(index.chain(name, is_former)[1:])
    ]
    found: dict[str, list[str]] = {}
    for _, former, name in sorted(steps):
        found.setdefault(former, []).append(name)
    return found
