"""The data of each release opens in today's code, and goes back to the release after today's code has added to it."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from shoal.storage.verify import Verification, verify
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.released.responses import Answers, ask_again, everything, lost
from tests.support.released.workload import DELETED, Writer, readings

DELETED_TODAY = {"sensor-2", "begun-anew"}


@pytest.fixture
def data_dir(commit: str, tmp_path: Path) -> Path:
    """A board as it was when its process was killed."""
    return kept.unpack(commit, kept.BOARD, tmp_path / "board")


@pytest.fixture
def must_show(commit: str) -> Answers:
    answers: Answers = kept.read(commit, "board.json")["answers"]
    return answers


@asynccontextmanager
async def running(data_dir: Path, release: Path | None = None) -> AsyncIterator[tuple[Shoald, Writer]]:
    """A board on the directory, and who writes to it; killed at the end unless it was stopped."""
    board = Shoald(data_dir, environ={**environ_of(release), "SHOAL_STORAGE_RESERVE_BYTES": "0"})
    async with aiohttp.ClientSession() as session:
        try:
            await board.start()
            yield board, Writer(session, board.url)
        finally:
            await board.close()


async def verified(data_dir: Path) -> Verification:
    """What today's `shoal verify` finds."""
    return await asyncio.to_thread(verify, data_dir)


async def test_all_that_a_release_showed_is_shown_after_each_start(
    data_dir: Path, must_show: Answers
) -> None:
    assert (await verified(data_dir)).pending > 0  # entries that SQLite did not have
    for _ in range(2):
        async with running(data_dir) as (board, writer):
            shown = await ask_again(writer.session, board.url, must_show)
            assert await board.stop() == 0
        assert list(lost(must_show, shown)) == []
    assert (await verified(data_dir)).problems == []


async def add_more(writer: Writer) -> None:
    """Of everything that the release can read."""
    await writer.call("PUT", "stores/made-today", status=201)
    await writer.append("other", readings(0, 1), store="made-today")
    await writer.call("DELETE", "stores/second", status=204)
    await writer.append("sensor-0", readings(0, 2), status=200)  # its ids are still known
    await writer.append("sensor-0", readings(500, 3))
    await writer.append("made-today", readings(510, 3))
    for version in (3, 4):
        await writer.call("PUT", f"streams/sensor-0/snapshots/{version}", {"data": {"sum": version}}, 204)
    for name in ("payload", "tagged"):
        (under_way,) = await writer.pull(name, 1)  # when the release was killed: it comes alone
        await writer.settle(name, "ack", leases=[under_way])
        parked, acked = await writer.pull(name, 2)
        await writer.settle(name, "nack", leases=[parked], action="park", reason="by a later release")
        await writer.settle(name, "ack", leases=[acked])
    await writer.call("PUT", "subscriptions/made-today", {"type": "all", "ordered": True}, 201)
    await writer.call("DELETE", "subscriptions/pattern", status=204)
    await writer.call("DELETE", "streams/sensor-2", status=204)
    await writer.call("DELETE", "streams/begun-anew?hard=true", status=204)


async def history_of(board: Shoald, session: aiohttp.ClientSession) -> str:
    """The id of the history of positions that the board names."""
    async with session.get(f"{board.url}/v1/events") as answer:
        return answer.headers["Shoal-History"]


def events_of(answers: Answers) -> dict[int, Any]:
    """The events of the store `main` by position."""
    (path,) = (path for path in answers if path.startswith("/v1/stores/main/events?"))
    return {event["position"]: event for event in answers[path][1]["events"]}


def verified_by(release: Path, data_dir: Path) -> Any:
    """What the release's own `shoal verify` finds."""
    command = [sys.executable, "-m", "shoal_host.cli", "verify", "--json", "--data-dir", data_dir]
    return json.loads(
        subprocess.run(command, env=environ_of(release), stdout=subprocess.PIPE, check=False).stdout
    )


async def test_the_release_takes_its_data_back_with_all_that_was_added(
    release: Path, data_dir: Path, must_show: Answers
) -> None:
    async with running(data_dir) as (board, writer):
        history = await history_of(board, writer.session)
        await add_more(writer)
        with_more = await everything(writer.session, board.url, DELETED)
    before, after = events_of(must_show), events_of(with_more)
    left = {position: event for position, event in before.items() if event["stream_id"] not in DELETED_TODAY}
    assert list(lost(left, {position: after.get(position) for position in left})) == []
    assert len(after) == len(left) + 6

    assert (await verified(data_dir)).pending > 0  # today's board was killed, too
    async with running(data_dir, release) as (board, writer):
        shown = await ask_again(writer.session, board.url, with_more)
        await writer.append("sensor-0", readings(500, 3), status=200)
        await writer.append("taken-back", readings(600, 1))
        assert await board.stop() == 0
    assert list(lost(shown, with_more)) == []
    assert (await asyncio.to_thread(verified_by, release, data_dir))["problems"] == []
    assert (await verified(data_dir)).problems == []

    async with running(data_dir) as (board, writer):
        assert (await writer.call("GET", "streams/taken-back"))["version"] == 0
        assert (
            await history_of(board, writer.session) == history
        )  # the positions that clients hold are still good
