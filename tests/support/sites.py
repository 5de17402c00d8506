"""Nodes that send to a centre, and that a test can back up and restore."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path

import pytest
from click.testing import CliRunner

from shoal.features.connectors.outputs import engine
from shoal.model.machine import deleted_ids
from shoal.storage.transfer.backup_file import BackupFile
from shoal_host.group import main
from shoal_host.local.cluster_layout import free_port
from tests.support.fakes.output_target import set_output, until_status
from tests.support.fixtures.backups import restored
from tests.support.fixtures.http_node import HttpNode, running_node


def hurry_and_forget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make outputs retry at once, and stores forget removed ids, so that a repeat is stored twice."""
    for name in ("OUTAGE_RETRY_S", "SETUP_RETRY_S", "LINGER_S"):
        monkeypatch.setattr(engine, name, 0.005)
    monkeypatch.setattr(deleted_ids, "KNOWN_IDS", 1)


class Board(AsyncExitStack):
    """A node that has a new address after each start."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        directory.mkdir()
        self._paths = (directory / str(number) for number in count())

    async def start(self, backup: BackupFile | None = None, values=None) -> Board:
        """Replace the node with an empty or a restored one."""
        await self.aclose()
        self.data_dir = next(self._paths)
        if backup is not None:
            await restored([backup], self.data_dir)
        return await self.restart(values)

    async def restart(self, values=None) -> Board:
        await self.aclose()
        # Port 0 may give the former port again. `send_to` would then change nothing, and wait for no new connection.
        values = {"listen": f"127.0.0.1:{await asyncio.to_thread(free_port)}", **(values or {})}
        self.http = await self.enter_async_context(running_node(self.data_dir, values))
        return self

    async def copy_to(self, other: Board) -> None:
        """Stop the other board, and give it a copy of this one's card. This one must be stopped or idle."""
        await other.aclose()
        other.data_dir = next(other._paths)
        await asyncio.to_thread(shutil.copytree, self.data_dir, other.data_dir)

    async def back_up(self, node: HttpNode | None = None, **settings) -> BackupFile:
        path = next(self._paths)
        await asyncio.to_thread(
            path.write_bytes, (await (node or self.http).call("GET", "/v1/backup", **settings)).body
        )
        return await asyncio.to_thread(BackupFile, path)

    async def send_to(self, centre: HttpNode, token: str = "", **fields):
        """Set the output, and return its status once it has caught up."""
        await set_output(
            self.http, f"shoal+{centre.url}".replace("://", f"://{token}@" if token else "://"), **fields
        )
        return await until_status(self.http, state="running", lag=0)

    async def measure(self, *values, stream="meter"):
        """Append, and return the output's status once it has caught up."""
        await self.http.append(stream, *values)
        return await until_status(self.http, state="running", lag=0)


async def keep(node: HttpNode, stream: str, versions: int) -> None:
    body = {"keep_versions": versions, "require_snapshot": False}
    assert (await node.call("POST", f"/v1/streams/{stream}/scavenge", body)).status == 200


async def readings(node: HttpNode, stream: str = "meter", **settings) -> list:
    events = (await node.call("GET", "/v1/events?limit=1000&consistency=linearizable", **settings)).json[
        "events"
    ]
    return [each["data"] for each in events if each["stream_id"] == stream]


async def command(*words: str) -> str:
    """Run `shoal`, and return what it has written to stderr."""
    result = await asyncio.to_thread(CliRunner().invoke, main, words)
    assert result.exit_code == 0, result.output
    return result.stderr
