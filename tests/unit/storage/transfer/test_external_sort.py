"""Entries come back in order, however many runs they fill."""

from io import BytesIO
from random import Random

import pytest

from shoal.storage.transfer import external_sort


@pytest.mark.parametrize("count", [0, 1, 7, 8, 100])
@pytest.mark.parametrize("key", [lambda random: random.randrange(9), lambda random: random.randbytes(2)])
def test_entries_are_sorted_across_runs_and_blocks(monkeypatch, count, key) -> None:
    monkeypatch.setattr(external_sort, "RUN_ENTRIES", 7)
    monkeypatch.setattr(external_sort, "BLOCK_ENTRIES", 3)
    random = Random(count)
    entries = [(key(random), position) for position in range(count)]
    assert [*external_sort.sorted_entries(iter(entries), BytesIO())] == sorted(entries)
