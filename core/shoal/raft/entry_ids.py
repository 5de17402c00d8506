"""Tells whether two logs have forked, from nothing but the indexes and terms of their committed entries.

Raft takes two entries with one index and one term for the same entry. A disk that goes back in time breaks that rule,
because its node would lead the same term again, with other entries. So a term has two parts: the upper one counts
elections, and the lower one is drawn at random. Earlier releases add 1 instead, and accept any later term.

An *entry id* is the index and the term of an entry. Terms never fall along a log, so two committed entries that break
this order cannot be of one history. A term that is not known proves nothing.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

EntryId = tuple[int, int]

TERM_IDS: Final = 2**16
"""The number of values of a term's random part."""


def next_term(term: int, random_bytes: bytes) -> int:
    """Return the term of the election after `term`."""
    return (term // TERM_IDS + 1) * TERM_IDS + int.from_bytes(random_bytes) % TERM_IDS


def are_incompatible(one: EntryId, other: EntryId) -> bool:
    """Return whether no log can have both entries."""
    return (one[0] <= other[0] and one[1] > other[1]) or (one[0] >= other[0] and one[1] < other[1])


def term_between(entry_ids: Sequence[EntryId], index: int) -> int | None:
    """Return the term of entry `index`, if it follows from the sorted `entry_ids` of a log."""
    above = bisect_left(entry_ids, (index, 0))
    if above == len(entry_ids):
        return None
    at, term = entry_ids[above]
    return term if at == index or (above and entry_ids[above - 1][1] == term) else None
