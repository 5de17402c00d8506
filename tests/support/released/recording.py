"""Has a release store something of every kind, and keeps that with what it must show. See tests/released/make.py."""

from __future__ import annotations

import asyncio
import json
import lzma
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import aiohttp

from tests.support import ROOT
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.released.responses import Answers, ask_again, everything
from tests.support.released.workload import DELETED, SETTINGS_PATHS, Writer, first_life, readings, second_life

SETTINGS = {
    "SHOAL_CLUSTER_ID": "released",
    "SHOAL_NODE_ID": "board-1",
    "SHOAL_STORAGE_RESERVE_BYTES": "0",
    "SHOAL_STORAGE_SEGMENT_BYTES": str(64 * 1024),
}
COMMIT_ROWS = "25"
"""After so many rows SQLite commits in the second life: then some of it is in SQLite's own log, and some in none."""
UNDER_WAY = 5


def keep(commit: str, release: Path | None) -> None:
    """Make the folder of a release, which is run from where it is built; None: today's code. Blocks."""
    environ = {**environ_of(release), **SETTINGS}
    kept.write(commit, kept.OFFERS, _printed("surface", environ))
    with TemporaryDirectory(prefix="shoal-released-") as folder:
        asyncio.run(_keep_board(commit, environ, Path(folder)))
        asyncio.run(_keep_log(commit, environ, Path(folder)))


def _printed(module: str, environ: Mapping[str, str], *arguments: str) -> Any:
    """The JSON that a module of this package prints when it runs with the release."""
    command = [sys.executable, "-m", f"{__package__}.{module}", *arguments]
    return json.loads(
        subprocess.run(command, cwd=ROOT, env=environ, check=True, stdout=subprocess.PIPE).stdout
    )


async def _keep_board(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    first = Shoald(folder / "board", environ=environ)
    second = Shoald(folder / "board", environ={**environ, "SHOAL_STORAGE_COMMIT_ROWS": COMMIT_ROWS})
    async with aiohttp.ClientSession() as session:
        try:
            await first.start()
            await first_life(Writer(session, first.url))
            assert await first.stop() == 0
            await second.start()
            await second_life(Writer(session, second.url))
            await _kill_under_load(second, session)
        finally:
            await first.close()
            await second.close()
    kept.pack(folder / "board", commit, kept.BOARD)
    kept.write(commit, "board.json", await _shown(commit, kept.BOARD, environ, folder / "board-again"))


async def _kill_under_load(board: Shoald, session: aiohttp.ClientSession) -> None:
    """SIGKILL while appends are under way: of the last ones nobody knows yet whether they are stored."""
    answered = asyncio.Event()

    async def append(number: int) -> None:
        with suppress(aiohttp.ClientError):
            for at in range(1_000 * number, 1_000 * (number + 1)):
                await Writer(session, board.url).append(f"writer-{number}", readings(at, 1))
                if at % 1_000 == UNDER_WAY:
                    answered.set()

    writers = [asyncio.create_task(append(number)) for number in (1, 2)]
    await answered.wait()
    await board.kill9()
    await asyncio.gather(*writers)


async def _keep_log(commit: str, environ: Mapping[str, str], folder: Path) -> None:
    came_to = _printed("log", environ, str(folder / "log"))
    kept.pack(folder / "log", commit, kept.LOG)
    kept.write(commit, "log.json", came_to | await _shown(commit, kept.LOG, environ, folder / "log-again"))


async def _shown(commit: str, name: str, environ: Mapping[str, str], data_dir: Path) -> dict[str, Answers]:
    """What the release itself shows when it is started on the data that is kept."""
    board = Shoald(kept.unpack(commit, name, data_dir), environ=environ)
    async with aiohttp.ClientSession() as session:
        try:
            await board.start()
            answers = await everything(session, board.url, DELETED)
            if name == kept.BOARD:
                async with session.get(f"{board.url}/v1/backup", raise_for_status=True) as backup:
                    (kept.FOLDER / commit / kept.BACKUP).write_bytes(lzma.compress(await backup.read()))
            settings = await ask_again(session, board.url, SETTINGS_PATHS)
            return {"answers": answers | settings}
        finally:
            await board.close()
