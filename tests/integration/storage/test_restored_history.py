"""Tests that clients detect a restore from a backup, even once the store has regrown past their last position."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

import shoal
from shoal.errors import OtherHistory
from shoal.storage.transfer.backup_file import BackupFile
from shoal.types import ANY_VERSION, CaughtUp, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite
from shoal_host.local.cluster_layout import free_ports
from tests.support.fixtures.backups import restored
from tests.support.fixtures.http_node import configured, running_node

ALL = EventFilter()
CONDITION = Condition(Query((QueryItem(("other",)),)), 3)


async def append(store: Any, *data: object) -> None:
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", each) for each in data])


async def test_a_client_that_read_past_the_restored_state_gets_an_error(tmp_path: Path) -> None:
    values = {"listen": f"127.0.0.1:{free_ports(1)[0]}"}
    url = f"http://{values['listen']}"
    async with shoal.connect(url) as store, aclosing(store.streams.tail(ALL, 0)) as tail:
        consumer = store.subscriptions.subscribe("all", None, "mail")
        async with running_node(tmp_path / "old", values) as node:
            await append(store, 1, 2)
            (tmp_path / "backup").write_bytes((await node.call("GET", "/v1/backup")).body)
            await append(store, 3)
            seen = [await anext(tail) for _ in range(4)]
            assert {item.position for item in seen} == {1, 2, 3}
            assert any(isinstance(item, CaughtUp) for item in seen)
            await consumer.__aenter__()
            await consumer.ack(await anext(consumer))
            stored = 3, store.history

        backup = await asyncio.to_thread(BackupFile, tmp_path / "backup")
        await restored([backup], tmp_path / "new", configured(tmp_path / "new", values))
        async with running_node(tmp_path / "new", values), shoal.connect(url) as later:
            await append(later, "another third", 4, 5)
            for call in (
                anext(tail),
                consumer.flush(),
                store.streams.read_events(ALL, 3),
                store.streams.append_many([StreamWrite("s", ANY_VERSION, [NewEvent("e", 6)])], CONDITION),
                later.streams.read_events(ALL, stored[0], history=stored[1]),
            ):
                with pytest.raises(OtherHistory):
                    await call
            await append(store, "whoever only appends goes on")
            assert len(await later.streams.read_all()) == 6
            with pytest.raises(OtherHistory):
                await consumer.__aexit__(None, None, None)
