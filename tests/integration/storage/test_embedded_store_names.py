"""Tests that a store name that cannot be a file name is refused before it is written to the journal.

Replaying such a name would make every later start fail.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import shoal
from shoal.errors import ConfigError


async def test_an_unusable_name_is_refused_and_the_directory_still_opens(tmp_path: Path) -> None:
    for name in ("a/b", "a\0b", "x" * 300, "\ud800"):
        with pytest.raises(ConfigError, match="cannot be the name of a store"):
            await shoal.open(name, tmp_path)
    for name in ("my store", "./data"):  # earlier releases accepted these
        async with shoal.open(name, tmp_path) as store:
            await store.streams.append("s", shoal.NO_STREAM, [shoal.NewEvent("e", 1)])
