"""Tells whether the ledger's tables have continued, or have stayed as they were, after their store was replaced."""

from __future__ import annotations

import asyncio

import pytest
from click.testing import CliRunner

from shoal.errors import OtherHistory
from shoal_host.group import main
from tests.support.ledger import book, seen


async def command(*arguments, code=0):
    """Run `shoal`, and return its standard output."""
    done = await asyncio.to_thread(CliRunner().invoke, main, [*map(str, arguments)], catch_exceptions=False)
    assert done.exit_code == code, done.output
    return done.stdout


async def with_a_past(store, *projections):
    """Build tables that no rebuild can give, because they include a deleted stream. Returns their positions."""
    applied = [*await book(store), *await book(store, "account-gone", 2), *await book(store)]
    for projection in projections:
        await store.project(projection)
    await store.streams.delete("account-gone")
    return applied


async def assert_continues(store, projection, applied):
    """Check that the tables come to have exactly the positions `applied`, and that of a new event."""
    await store.project(projection)
    assert await seen(projection) == applied
    later = await book(store)
    await store.project(projection)
    assert await seen(projection) == applied + later


async def assert_refused(store, projection, reason, error=OtherHistory):
    """Check that `project` raises, also when it is repeated, and leaves the tables as they are."""
    before = await seen(projection)
    for _ in range(2):
        with pytest.raises(error, match=reason):
            await store.project(projection)
    assert await seen(projection) == before
