"""`shoal backup` and `shoal restore` write a complete file or none, and their errors say what to do."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import signal
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest
from aiohttp import web

from shoal.http.protocol.context import echoed
from shoal.storage.transfer.importer import Importer
from shoal_host.terminal.atomic_file import new_file
from shoal_host.terminal.exits import Failure
from tests.support.fakes.scripted_node import ScriptedNode, problem
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import opened, small
from tests.support.waiting import eventually


async def shoal(*arguments: str | Path) -> tuple[int, str]:
    """Runs a command on its own event loop, and returns its exit code and output."""
    result = await asyncio.to_thread(run, *map(str, arguments))
    return result.exit_code, result.output


async def test_a_node_is_restored_from_a_backup_and_its_increment(tmp_path: Path) -> None:
    monday, tuesday, new = tmp_path / "monday", tmp_path / "tuesday", tmp_path / "new"
    async with running_node(tmp_path / "data") as server:
        await server.append("s", 1)
        code, output = await shoal("backup", monday, "--url", server.url)
        assert code == 0
        assert output.startswith(f"{monday}: {monday.stat().st_size:,} bytes, SHA-256 ")
        await server.append("s", 2)
        code, output = await shoal("backup", tuesday, "--after", monday, "--json", "--url", server.url)
        document = json.loads(output)
        assert (code, document["file"], document["bytes"]) == (0, str(tuesday), tuesday.stat().st_size)
        assert bytes.fromhex(document["sha256"]) == tuesday.read_bytes()[-32:]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["data", "monday", "tuesday"]

    code, output = await shoal("restore", tuesday, "--data-dir", new)
    assert code == 2
    assert "continues the backup 'monday'" in output
    assert not new.exists()
    code, output = await shoal("restore", monday, tuesday, "--data-dir", new, "--node-id", "b9", "--json")
    assert (code, json.loads(output)["node_id"]) == (0, "b9")
    async with opened(small(new)) as node:
        assert [event.data for event in await node.store("main").streams.read("s")] == [1, 2]
    code, output = await shoal("restore", monday, "--data-dir", new)
    assert (code, "is not empty" in output) == (2, True)


@pytest.mark.slow
async def test_an_interrupted_restore_says_how_to_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(tmp_path / "data") as node:
        assert (await shoal("backup", tmp_path / "monday", "--url", node.url))[0] == 0

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    command = ("restore", tmp_path / "monday", "--data-dir", tmp_path / "new")
    with monkeypatch.context() as patch:
        patch.setattr(Importer, "seal", interrupt)  # Interrupt the restore at an arbitrary step.
        code, output = await shoal(*command)
    assert code == 130
    assert "new is not complete yet: run the same command again" in output
    assert (await shoal(*command))[0] == 0


async def test_an_existing_file_is_never_replaced(tmp_path: Path) -> None:
    (tmp_path / "monday").write_text("mine")
    code, output = await shoal("backup", tmp_path / "monday", "--url", "http://127.0.0.1:1")
    assert (code, "already exists: choose another name" in output) == (2, True)
    assert (tmp_path / "monday").read_text() == "mine"


async def test_a_damaged_base_backup_is_reported_before_a_node_is_contacted(tmp_path: Path) -> None:
    (tmp_path / "monday").write_bytes(b"SHOALBAK\1\0\0\0" + b"x" * 100)
    code, output = await shoal("backup", tmp_path / "tuesday", "--after", tmp_path / "monday")
    assert (code, "monday is damaged, or was not copied completely" in output) == (7, True)


async def cut_short(request: web.BaseRequest) -> web.StreamResponse:
    """Sends part of a response and closes the connection."""
    response = web.StreamResponse(headers=echoed(request.headers))
    await response.prepare(request)
    await response.write(b"x" * 5_000)
    assert request.transport is not None
    request.transport.close()
    return response


async def wrong(_: web.BaseRequest) -> web.StreamResponse:
    """A complete response that is not a backup."""
    return web.Response(body=b"x" * 5_000)


@pytest.mark.parametrize(
    ("step", "exit_code", "text"),
    [
        (cut_short, 5, "the connection broke after 5,000 bytes, and nothing was kept"),
        (wrong, 1, "the download does not match its checksum, and nothing was kept"),
        (problem(503, "no-leader"), 5, "--local"),
        (problem(429, "too-busy"), 5, "try again"),
    ],
)
async def test_an_incomplete_backup_leaves_no_file(
    tmp_path: Path, step: object, exit_code: int, text: str
) -> None:
    async with ScriptedNode(step) as node:  # type: ignore[arg-type] # one of the steps above
        code, output = await shoal("backup", tmp_path / "monday", "--url", node.url)
    assert (code, text in output) == (exit_code, True), output
    assert list(tmp_path.iterdir()) == []


async def test_the_next_node_is_asked_when_one_is_unavailable(tmp_path: Path) -> None:
    async with (
        running_node(tmp_path / "data") as node,
        ScriptedNode(problem(503, "unavailable")) as witness,
    ):
        code, output = await shoal("backup", tmp_path / "monday", "--url", witness.url, "--url", node.url)
    assert code == 0, output


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_leaves_nothing(tmp_path: Path, ending: signal.Signals) -> None:
    async def stalls(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse(headers=echoed(request.headers))
        await response.prepare(request)
        await response.write(b"x" * 1_000_000)  # more than a file buffers
        await asyncio.Event().wait()
        return response

    async with ScriptedNode(stalls) as node:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "shoal_host.cli", "backup", str(tmp_path / "monday"), "--url", node.url),
            stdout=PIPE,
            stderr=PIPE,
        )
        await eventually(lambda: any(path.stat().st_size for path in tmp_path.iterdir()))
        process.send_signal(ending)
        _, err = await process.communicate()
    assert (process.returncode, err) == (130, b"")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
async def test_a_file_that_cannot_grow_is_reported_and_removed(tmp_path: Path) -> None:
    async with running_node(tmp_path / "data") as node:
        assert (await node.append("s", "x" * 1_000_000)).status == 201
        (tmp_path / "stick").mkdir()
        command = f'ulimit -f 100; exec "{sys.executable}" -m shoal_host.cli backup monday --url {node.url}'
        process = await asyncio.create_subprocess_exec(
            "bash", "-c", command, stderr=PIPE, cwd=tmp_path / "stick"
        )
        _, err = await process.communicate()
    assert process.returncode == 1
    assert err == b"shoal: monday cannot be written (File too large): write it to another disk\n"
    assert list((tmp_path / "stick").iterdir()) == []


def test_a_full_disk_is_reported_and_leaves_no_file(tmp_path: Path) -> None:
    with (
        pytest.raises(Failure, match=r"the disk has no space for .*monday: free some"),
        new_file(tmp_path / "monday"),
    ):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    assert list(tmp_path.iterdir()) == []
