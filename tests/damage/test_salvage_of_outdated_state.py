"""Tests that a salvage leaves out tokens and acks that are readable, but no longer true."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from shoal.model.machine.commands import ChangeTokens
from shoal.model.machine.shared_tokens import merge
from shoal.security.tokens import TokenFile, make_token
from shoal.types import ANY_VERSION
from tests.damage.test_salvage_cases import reading, salvaged
from tests.support.fixtures.nodes import commit, image, opened, small


async def test_a_token_that_the_log_has_revoked_is_left_out_although_the_file_has_it(tmp_path: Path) -> None:
    config = small(tmp_path / "old")
    file, valid, revoked = TokenFile(config.data_dir), make_token("admin")[1], make_token("admin")[1]
    async with opened(config) as node:
        for token in (valid, revoked):
            await asyncio.to_thread(file.keep, token)
        found = await asyncio.to_thread(file.share, lambda held, old: merge(held, old, node.shared_tokens))
        for command in (ChangeTokens(list(found.made), []), ChangeTokens([], [revoked.id])):
            await node.sequencer.submit(command, 1_000, timeout_ms=60_000)
    assert revoked in await asyncio.to_thread(file.tokens)
    report, new = await salvaged(config)
    assert (report.tokens, [*await asyncio.to_thread(TokenFile(new.data_dir).tokens)]) == ("kept", [valid])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["ack", "reset"])
async def test_events_that_move_to_settled_positions_are_still_delivered(tmp_path: Path, how: str) -> None:
    config = small(tmp_path / "old")
    async with opened(config) as node:
        store = node.store("main")
        await store.subscriptions.create("all", None, "mail")
        await commit(node)
        database = image(config.data_dir, tmp_path / "earlier") / "db"
        for numbers in ((1, 2, 3), (4, 5, 6)):
            await store.streams.append("a", ANY_VERSION, [*map(reading, numbers)])
        if how == "ack":
            pulled = await store.subscriptions.pull("mail", 3)
            await store.subscriptions.ack_events("mail", [("a", each.version) for each in pulled])
        else:
            await store.subscriptions.reset("mail", 3)
        killed = image(config.data_dir, tmp_path / "killed")
    (killed / "db").rename(tmp_path / "later")
    database.rename(killed / "db")
    (segment,) = killed.glob("journal/*.seg")
    segment.write_bytes(segment.read_bytes().replace(b"<2>", b"<2="))
    _, new = await salvaged(small(killed))
    async with opened(new) as node:
        pulled = await node.store("main").subscriptions.pull("mail", 10)
    assert {each.event_id: each.position for each in pulled if not each.lost} == {
        "id-4": 2,
        "id-5": 3,
        "id-6": 4,
    }
