"""Sorts more entries of an index than fit into memory."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from itertools import islice, pairwise
from operator import itemgetter
from typing import IO, Any, Final

from msgspec import msgpack

RUN_ENTRIES: Final = 50_000
"""How many entries are sorted in memory at once."""
BLOCK_ENTRIES: Final = 200
"""How many entries of each run are in memory during the merge."""

Entry = tuple[Any, int]
"""A key, and the position of an event."""
_decode_block: Final = msgpack.Decoder(list[Entry]).decode


def sorted_entries(entries: Iterator[Entry], scratch: IO[bytes]) -> Iterator[Entry]:
    """Consume all `entries`, and return an iterator that reads them from `scratch` in order. Raises OSError.

    The positions of `entries` must not descend.
    """
    runs = []
    # The sort is stable, and comparing only the keys is several times quicker than comparing pairs.
    while run := sorted(islice(entries, RUN_ENTRIES), key=itemgetter(0)):
        offsets = [scratch.tell()]
        for at in range(0, len(run), BLOCK_ENTRIES):
            scratch.write(msgpack.encode(run[at : at + BLOCK_ENTRIES]))
            offsets.append(scratch.tell())
        runs.append(_read_run(scratch, offsets))
        run.clear()  # Otherwise it would stay in memory beside the next run.
    return iter(heapq.merge(*runs))


def _read_run(scratch: IO[bytes], offsets: Iterable[int]) -> Iterator[Entry]:
    for begin, end in pairwise(offsets):
        scratch.seek(begin)
        yield from _decode_block(scratch.read(end - begin))
