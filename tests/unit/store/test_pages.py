"""Tests that `follow` fetches pages until it has enough items or reaches the end, even if pages are short."""

from __future__ import annotations

import pytest

from shoal.store.common.pages import follow


@pytest.mark.parametrize("most", [1, 7, 1_000, 100_000])
@pytest.mark.parametrize(("count", "found"), [(10_240, 10_240), (5, 5), (20_000, 10_240)])
async def test_pages_are_followed_up_to_the_count_or_to_the_end(most: int, count: int, found: int) -> None:
    async def read(at: int, left: int) -> tuple[list[int], int | None]:
        end = min(at + min(left, most), 10_240)
        return list(range(at, end)), end if end < 10_240 else None

    assert await follow(read, 0, count) == list(range(found))
