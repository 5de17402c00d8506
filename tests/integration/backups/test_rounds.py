"""A round holds what the node has decided, and a restore decides it in the same way."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import EventDeleted
from shoal.model.backup_rounds import Cursor
from shoal.raft.log import Kind
from shoal.storage.backups.changes import changes_after
from shoal.storage.backups.round_file import decode_round, encode_round, histories_in, members_in
from shoal.storage.journal.tail import Tail
from shoal.types import ANY_VERSION, NewEvent
from tests.support.backup_directories import content_of, one_round
from tests.support.fixtures.nodes import events, everything, opened, settle, small


async def test_a_round_ends_with_the_last_committed_entry(tmp_path: Path) -> None:
    async with opened(small(tmp_path)) as node:
        journal = node.jobs.backups.source._journal
        start = journal.last_index
        for _ in range(3):
            await node.store("main").streams.append("s", ANY_VERSION, events(1))
        found = await asyncio.to_thread(
            changes_after, Cursor("0" * 16, start), journal, Tail(journal), start + 1, str, ()
        )
    assert [each.index for each in decode_round(found.content, "it").records] == [start + 1]
    assert not found.has_more


async def test_rounds_are_replayed_at_the_feature_level_of_their_backup(tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    async with opened(small(tmp_path / "data")) as node:
        streams, sent = node.store("main").streams, [NewEvent("t", 1, event_id="once")]
        await one_round(node, disk)
        await streams.append("s", ANY_VERSION, sent)
        await streams.delete("s")
        with pytest.raises(EventDeleted) as refused:
            await streams.append("s", ANY_VERSION, sent)
        await streams.append("s", ANY_VERSION, sent, reuse_ids=refused.value.reuse_ids)
        assert await one_round(node, disk) == ["round"]
        assert await content_of(disk) == await everything(node)


# A short payload stands in its block as it is, so these look like what follows the blocks.
payloads = (
    st.sampled_from([b"SHISTORY" + bytes(8) + b"f" * 16, b"SBLK", b"SMEMBERS", bytes(70_000)]) | st.binary()
)
history_ids = st.text("0123456789abcdef", min_size=16, max_size=16)


@given(st.lists(payloads, min_size=1, max_size=4), st.dictionaries(st.integers(0, 2**64 - 1), history_ids))
def test_a_round_states_its_histories_whatever_its_entries_hold(contents, histories) -> None:
    entries = [(Kind.NORMAL, index, 1, payload) for index, payload in enumerate(contents, 1)]
    content = encode_round("0" * 16, entries, 3, histories)
    assert (histories_in(content), members_in(content)) == (histories, 3)
    assert [each.payload for each in decode_round(content, "it").records] == contents


def test_a_round_of_an_earlier_release_states_no_histories() -> None:
    content = encode_round("0" * 16, [(Kind.NO_OP, 1, 1, b"")])
    earliest = content[: content.index(b"SMEMBERS")]
    assert histories_in(content) == histories_in(earliest + sha256(earliest).digest()) == {}


@given(st.lists(st.sampled_from([b"SHISTORY", b"SBLK", bytes(8)]) | st.binary(max_size=30), max_size=6))
def test_any_end_of_a_round_with_the_right_digest_is_read(parts) -> None:
    content = encode_round("0" * 16, [(Kind.NO_OP, 1, 1, b"")])
    content = content[: content.index(b"SMEMBERS")] + b"".join(parts)
    assert all(len(each) == 16 for each in histories_in(content + sha256(content).digest()).values())


async def test_a_round_states_the_history_of_each_present_store_and_each_that_it_creates(
    tmp_path: Path,
) -> None:
    (disk := tmp_path / "disk").mkdir()
    async with opened(small(tmp_path / "data")) as node:
        await one_round(node, disk)
        histories = {node.store("main").history, (await node.create_store("brief")).history}
        await node.drop_store("brief")
        await settle(node)
        await one_round(node, disk)
    (content,) = await asyncio.to_thread(lambda: [each.read_bytes() for each in disk.rglob("*-round-*")])
    assert {*histories_in(content).values()} == histories
