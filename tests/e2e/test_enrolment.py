"""Enrolment of a node with real processes: `shoal ca serve` on one side, `shoal ca enrol` or `shoald` on the other."""

from __future__ import annotations

import asyncio
import json
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal.security.identity import load_identity
from tests.support.processes.shoald import clean_environ

pytestmark = pytest.mark.slow

PATIENCE_S = 60
SHOAL = Path(sys.executable).with_name("shoal")
SHOALD = Path(sys.executable).with_name("shoald")


async def shoal(directory: Path, *arguments: str, stdin: str = "") -> tuple[int, str, str]:
    process = await start(directory, SHOAL, *arguments)
    async with asyncio.timeout(PATIENCE_S):
        out, err = await process.communicate(stdin.encode())
    assert process.returncode is not None
    return process.returncode, out.decode(), err.decode()


async def start(directory: Path, program: Path, *arguments: str) -> Process:
    return await asyncio.create_subprocess_exec(
        program, *arguments, cwd=directory, env=clean_environ(), stdin=PIPE, stdout=PIPE, stderr=PIPE
    )


@pytest.fixture
async def ca_address(tmp_path: Path) -> AsyncIterator[str]:
    """The address of a running `shoal ca serve`, which must exit cleanly on SIGTERM after the test."""
    assert (await shoal(tmp_path, "ca", "init", "--cluster-id", "reef"))[0] == 0
    process = await start(tmp_path, SHOAL, "ca", "serve", "--listen", "127.0.0.1:0", "--json")
    assert process.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_S):
            line = await process.stdout.readline()
        yield json.loads(line)["listen"]
    finally:
        process.terminate()
        async with asyncio.timeout(PATIENCE_S):
            _, err = await process.communicate()
    assert process.returncode == 0
    assert "was enrolled as board-2" in err.decode()


async def test_a_join_token_enrols_a_node_only_once(ca_address: str, tmp_path: Path) -> None:
    _, token, _ = await shoal(tmp_path, "ca", "join-tokens", "create", "board-2")
    enrol = ("ca", "enrol", "board-2", "--from", ca_address, "--token-file", "-", "--to")
    code, out, err = await shoal(tmp_path, *enrol, "two", stdin=token)
    assert code == 0, err
    assert "node board-2 of cluster reef" in out
    assert (await asyncio.to_thread(load_identity, tmp_path / "two")).node_id == "board-2"
    code, _, err = await shoal(tmp_path, *enrol, "three", stdin=token)
    assert code == 6
    assert "make a new one" in err


async def test_shoald_enrols_at_its_first_start_and_erases_the_token(ca_address: str, tmp_path: Path) -> None:
    _, token, _ = await shoal(tmp_path, "ca", "join-tokens", "create", "board-2")
    (tmp_path / "token").write_text(token)
    node = await start(
        tmp_path,
        SHOALD,
        *("--mode", "cluster", "--discovery", "none", "--bootstrap-expect", "0", "--node-id", "board-2"),
        *("--tls-dir", "tls", "--join-token-file", "token", "--seed", ca_address),
        *("--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"),
    )
    assert node.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_S):
            assert "ready" in (await node.stdout.readline()).decode()
    finally:
        node.terminate()
        async with asyncio.timeout(PATIENCE_S):
            await node.communicate()
    assert node.returncode == 0
    assert not (tmp_path / "token").exists()
    assert (await asyncio.to_thread(load_identity, tmp_path / "tls")).node_id == "board-2"


async def test_shoald_exits_on_sigterm_while_it_waits_for_enrolment(ca_address: str, tmp_path: Path) -> None:
    _, token, _ = await shoal(tmp_path, "ca", "join-tokens", "create", "board-2")
    await shoal(
        tmp_path,
        "ca",
        "enrol",
        "board-2",
        "--from",
        ca_address,
        "--token-file",
        "-",
        "--to",
        "x",
        stdin=token,
    )
    (tmp_path / "token").write_text(token)
    node = await start(
        tmp_path,
        SHOALD,
        *("--mode", "cluster", "--discovery", "none", "--tls-dir", "tls", "--join-token-file", "token"),
        *("--seed", "127.0.0.1:1"),
    )
    assert node.stderr is not None
    async with asyncio.timeout(PATIENCE_S):
        assert "this node could not be enrolled" in (await node.stderr.readline()).decode()
        node.terminate()
        await node.communicate()
    assert node.returncode == 0
    assert (tmp_path / "token").exists()
