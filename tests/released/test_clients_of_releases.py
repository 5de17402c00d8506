"""Clients and boards are not updated together: each can be older than the other."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.shoald import Shoald
from tests.support.released import client
from tests.support.released.build import environ_of
from tests.support.released.responses import lost


def used_by(release: Path, url: str, store: str) -> Any:
    """What the release's own client gets."""
    command = [sys.executable, client.__file__, url, store]
    return json.loads(
        subprocess.run(command, env=environ_of(release), check=True, stdout=subprocess.PIPE).stdout
    )


@pytest.mark.parametrize("board_of", ["today", "the release"])
async def test_old_and_new_clients_get_the_same_of_a_board(
    release: Path, board_of: str, tmp_path: Path
) -> None:
    environ = environ_of(release if board_of == "the release" else None)
    settings = {"SHOAL_STORAGE_RESERVE_BYTES": "0", "SHOAL_STORE": "old,new"}
    board = Shoald(tmp_path / "board", environ={**environ, **settings})
    try:
        await board.start()
        old = await asyncio.to_thread(used_by, release, board.url, "old")
        new = await asyncio.to_thread(client.use, board.url, "new")
    finally:
        await board.close()
    assert list(lost(old, json.loads(json.dumps(new)))) == []
