"""Follows the hash chain of one stream through all copies of its rows, and picks the good ones. No I/O happens here.

A row is *verified* if its hash, computed from the hash before it, is stored somewhere: in the row, in the next row's
chain, or in the stream's head. A changed payload therefore costs one event, and a changed hash costs none.

`follow` takes one version at a time, and uses these terms:

- An *anchor* is a hash that is known to be right, because it comes from an intact head or record of a deletion.
- The *tips* are the values that the hash of the previous version may have. Each copy of a row is tried against them.
- A *hope* is a row whose computed hash differs from its stored one. Both hashes become tips. If the next row follows
  the computed one, only the stored hash was damaged, and the row is verified after all.

A row that fails is dropped if the hash before it is certain. Otherwise, as after a missing version, nothing disproves
the row, and it is picked as *unverified* if it is plausible.
"""

# A row may be found several times: in its table, on orphaned or free pages of the damaged file, in a backup, or in the
# journal. That place is the copy's *source*, and the most trustworthy source sorts first.

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from typing import Final, NamedTuple

import msgspec

from shoal.model.machine.stored_ids import decode_tags
from shoal.salvage.digests import resembles
from shoal.salvage.evidence import Candidate
from shoal.storage.tables.hash_chain import GENESIS, link
from shoal.types import LOST_MARK

_TIPS: Final = 8
"""How many possible values of the chain are followed at once."""
_FIRST_US, _LAST_US = -62_135_596_800 * 10**6, 253_402_300_799 * 10**6
"""The years 1 to 9999, which a `datetime` can hold."""
_decode_json: Final = msgspec.json.Decoder(msgspec.Raw).decode


class Pick(NamedTuple):
    """A usable row, by its number in the table `candidate`. A later verified pick replaces an unverified one."""

    position: int
    version: int
    number: int
    verified: bool


class _Hope(NamedTuple):
    """Rows that are verified as soon as the hash computed for the last of them turns up."""

    pick: Pick
    earlier: _Hope | None


# This maps each tip to the rows that are verified if the tip proves right, or to None if no row depends on it.
Tips = dict[bytes, _Hope | None]


def follow(
    name: str,
    rows: Iterable[Candidate],
    anchors: Mapping[int, Sequence[bytes]],
    type_name: Callable[[int | str], str | None],
) -> Iterator[Pick]:
    """Yield the usable ones among `rows`, which are sorted by version and source.

    `anchors` has the stream's anchors by version.
    """
    tips: Tips = {}
    next_version = 0
    previous_verified = False
    for version, group in groupby(rows, key=lambda row: row.version):
        if version != next_version:
            tips = {}
            previous_verified = False
        previous_anchors = [GENESIS] if version == 0 else anchors.get(version - 1, ())
        tips = dict.fromkeys(previous_anchors) | tips
        copies = [(row, type_name(row.type)) for row in group]
        picks, tips, is_verified = _step(name, copies, tips, anchors.get(version, ()))
        yield from picks
        if not (is_verified or previous_verified or previous_anchors):
            yield from (
                Pick(row.position, version, row.number, verified=False)
                for row, event_type in copies
                if event_type is not None and row.chain is not None and _is_plausible(row)
            )
        next_version = version + 1
        previous_verified = is_verified


def _step(
    name: str, copies: Sequence[tuple[Candidate, str | None]], tips: Tips, anchors: Sequence[bytes]
) -> tuple[list[Pick], Tips, bool]:
    """Check the copies of one version. Returns the verified rows, the next tips, and whether a copy is good."""
    picks: list[Pick] = []
    good: list[tuple[Candidate, Pick]] = []
    proven: Tips = {}
    hoped: Tips = {}
    for row, event_type in copies:
        pick = Pick(row.position, row.version, row.number, verified=True)
        for previous, hope in tips.items() if event_type is not None else ():
            fields = row.hashed(name, event_type or "")
            computed = link(previous, fields, bool(row.own_id), row.reading, row.occurred_us)
            # `resembles` tolerates damaged bytes in the stored hash, if far more bytes agree than could by chance.
            if resembles(computed, row.chain) or computed in anchors:
                picks += _fulfilled(hope)
                good.append((row, pick))
                proven[computed] = None
                break
            hoped[computed] = _Hope(pick, hope)
    if not good:
        stored: Tips = {row.chain: None for row, _ in copies if row.chain is not None}
        return picks, dict(islice((stored | hoped).items(), _TIPS)), False
    # A backup may have the event for which an earlier salvage wrote a placeholder. Both then match their own hashes.
    # Prefer the real event, and otherwise the copy from the best source.
    first, pick = good[0]
    real = (each for row, each in good if row.metadata_type != LOST_MARK and row.position == first.position)
    return [*picks, next(real, pick)], proven, True


def _fulfilled(hope: _Hope | None) -> list[Pick]:
    picks = []
    while hope is not None:
        picks.append(hope.pick)
        hope = hope.earlier
    return picks


def _is_plausible(row: Candidate) -> bool:
    """Whether a row that cannot be verified is at least one that readers can be given."""
    try:
        if row.tags is not None:
            decode_tags(row.tags)
        for payload, media_type in ((row.data, row.content_type), (row.metadata, row.metadata_type)):
            if payload is not None and media_type is None:
                _decode_json(payload.decode())
    except ValueError:
        return False
    if isinstance(row.event_id, bytes) and len(row.event_id) != 16:
        return False
    times = (row.epoch_us, row.occurred_us or row.epoch_us)
    return row.position > 0 and row.version >= 0 and all(_FIRST_US <= each <= _LAST_US for each in times)
