"""Tests that run `shoal` as a process against a real node, with pipes, Ctrl-C, tokens and files on disk."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.processes.shoald import Shoald, clean_environ, free_port

SHOAL = (sys.executable, "-m", "shoal_host.cli")
PATIENCE_S = 30


class Result(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    out: str
    err: str


async def shoal(*arguments: str, stdin: bytes = b"", **environ: str) -> Result:
    """Run a command to completion."""
    process = await asyncio.create_subprocess_exec(
        *SHOAL, *arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=clean_environ() | environ
    )
    out, err = await asyncio.wait_for(process.communicate(stdin), PATIENCE_S)
    assert process.returncode is not None
    assert b"Traceback" not in err, err.decode()
    return Result(process.returncode, out.decode(), err.decode())


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Shoald]:
    node = Shoald(tmp_path / "data")
    await node.start()
    yield node
    await node.close()


def json_output(result: Result) -> Any:
    assert result.code == 0, result.err
    return json.loads(result.out)


@pytest.mark.slow
async def test_appended_events_are_read_listed_queried_and_aggregated(node: Shoald) -> None:
    lines = b"".join(b'{"n": %d}\n' % n for n in range(2_500))
    appended = json_output(
        await shoal("append", "s", "counted", "-", "--json", stdin=lines, SHOAL_URL=node.url)
    )
    assert (appended["events"], appended["version"]) == (2_500, 2_499)
    page = json_output(await shoal("read", "s", "--count", "5000", "--json", "--url", node.url))
    assert [event["data"]["n"] for event in page["events"]] == list(range(2_500))
    listed = json_output(await shoal("streams", "--json", "--url", node.url))
    assert listed["streams"] == [{"stream_id": "s", "version": 2_499}]
    found = json_output(
        await shoal("query", "--type", "counted", "--backward", "--count", "1", "--json", "--url", node.url)
    )
    assert found["events"][0]["data"] == {"n": 2_499}
    state = json_output(await shoal("aggregate", "s", "--json", "--url", node.url))
    assert state == {"version": 2_499, "state": {"n": 2_499}}


@pytest.mark.slow
async def test_exit_codes_against_a_real_node(node: Shoald) -> None:
    first = ("append", "s", "t", "1", "--expected-version", "none", "--url", node.url)
    assert (await shoal(*first)).code == 0
    assert (await shoal(*first)).code == 3
    assert (await shoal("read", "missing", "--url", node.url)).code == 4
    assert (await shoal("read", "s", "--store", "other", "--url", node.url)).code == 4
    assert (await shoal("append", "", "t", "1", "--url", node.url)).code == 2
    unreachable = await shoal("streams", "--url", f"http://127.0.0.1:{free_port()}")
    assert unreachable.code == 5
    assert "another member" in unreachable.err
    assert unreachable.err.count("\n") == 1
    assert (await shoal("streams", "--url", "nonsense")).code == 2


@pytest.mark.slow
async def test_a_pipe_that_is_closed_early_is_not_an_error(node: Shoald) -> None:
    lines = b"".join(b'"%s"\n' % (b"x" * 200) for _ in range(5_000))
    await shoal("append", "s", "t", "-", "--url", node.url, stdin=lines)
    command = f"{shlex.join(SHOAL)} read s --count 5000 --url {node.url} | head -n 1"
    process = await asyncio.create_subprocess_exec(
        "bash", "-o", "pipefail", "-c", command, stdout=PIPE, stderr=PIPE, env=clean_environ()
    )
    out, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, out.count(b"\n"), err) == (0, 1, b"")


@pytest.mark.slow
async def test_a_failed_check_keeps_its_exit_code_if_the_pipe_is_closed(node: Shoald) -> None:
    await shoal("append", "diary", "written", '"reading 77"', "--url", node.url)
    assert await node.stop() == 0
    (path,) = (node.data_dir / "db/g1").glob("main-*.db")
    path.write_bytes(path.read_bytes().replace(b"reading 77", b"reading 7x"))
    reading, writing = os.pipe()
    os.close(reading)
    process = await asyncio.create_subprocess_exec(
        *SHOAL, "verify", "--data-dir", node.data_dir, stdout=writing, stderr=PIPE, env=clean_environ()
    )
    os.close(writing)
    _, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, err) == (7, b"")


@pytest.mark.slow
async def test_a_pipe_that_is_closed_before_any_output_is_not_an_error() -> None:
    """The test uses `shoal bench`, because it parses its own options and so differs from the other commands."""
    reading, writing = os.pipe()
    os.close(reading)
    process = await asyncio.create_subprocess_exec(
        *SHOAL, "bench", "--list", stdout=writing, stderr=PIPE, env=clean_environ()
    )
    os.close(writing)
    _, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, err) == (0, b"")


@pytest.mark.slow
async def test_every_command_reports_a_permanently_deleted_stream(node: Shoald) -> None:
    await shoal("append", "s", "t", "1", "--url", node.url)
    await shoal("delete", "s", "--hard", "--yes", "--url", node.url)
    for command in ("read", "aggregate", "tail"):
        result = await shoal(command, "s", "--url", node.url)
        assert (result.code, "deleted permanently" in result.err) == (4, True), result
    assert json_output(await shoal("delete", "s", "--json", "--url", node.url))["deleted"] == "hard"


@pytest.mark.slow
async def test_ctrl_c_ends_a_tail_quietly_with_130(node: Shoald) -> None:
    await shoal("append", "s", "t", "1", "--url", node.url)
    process = await asyncio.create_subprocess_exec(
        *SHOAL, "tail", "s", "--json", "--url", node.url, stdout=PIPE, stderr=PIPE, env=clean_environ()
    )
    assert process.stdout is not None
    assert process.stderr is not None
    first = json.loads(await asyncio.wait_for(process.stdout.readline(), PATIENCE_S))
    await shoal("append", "s", "t", "2", "--url", node.url)
    second = json.loads(await asyncio.wait_for(process.stdout.readline(), PATIENCE_S))
    assert (first["data"], second["data"]) == (1, 2)
    process.send_signal(signal.SIGINT)
    assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 130
    assert await process.stderr.read() == b""


@pytest.mark.slow
async def test_ctrl_c_ends_an_append_that_waits_for_input(node: Shoald) -> None:
    process = await asyncio.create_subprocess_exec(
        *SHOAL,
        "append",
        "s",
        "t",
        "-",
        "--url",
        node.url,
        stdin=PIPE,
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environ(),
    )
    assert process.stdin is not None
    process.stdin.write(b"1\n")
    await process.stdin.drain()
    seen = await shoal("tail", "s", "--count", "1", "--json", "--url", node.url)
    assert json.loads(seen.out)["data"] == 1  # stored while the command waits for more input
    process.send_signal(signal.SIGINT)
    assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 130
    assert process.stderr is not None
    stderr = await process.stderr.read()
    assert stderr == b"shoal: ended by Ctrl-C; 1 event was appended before this\n"
    process.stdin.close()


@pytest.mark.slow
async def test_a_tail_reports_a_lost_connection_and_the_reconnection(node: Shoald) -> None:
    await shoal("append", "s", "t", "1", "--url", node.url)
    process = await asyncio.create_subprocess_exec(
        *(*SHOAL, "tail", "--after", "0", "--count", "2", "--url", node.url),
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environ(),
    )
    assert process.stdout is not None
    assert process.stderr is not None
    await asyncio.wait_for(process.stdout.readline(), PATIENCE_S)
    await node.kill9()
    lost = await asyncio.wait_for(process.stderr.readline(), PATIENCE_S)
    assert lost.startswith(b"shoal: lost the connection to the node, waiting for it: ")
    await node.start()
    found = await asyncio.wait_for(process.stderr.readline(), PATIENCE_S)
    assert found == b"shoal: reconnected to the node, nothing was missed\n"
    await shoal("append", "s", "t", "2", "--url", node.url)
    out, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert (process.returncode, out.count(b"\n"), err) == (0, 1, b"")


@pytest.mark.slow
async def test_a_new_token_takes_effect_without_a_restart(node: Shoald) -> None:
    where = ("--data-dir", str(node.data_dir))
    token = (await shoal("tokens", "create", "--role", "append", "--stream", "mine-*", *where)).out.strip()
    assert (await shoal("streams", "--url", node.url)).code == 6
    assert (await shoal("append", "mine-1", "t", "1", "--url", node.url, SHOAL_TOKEN=token)).code == 0
    assert (await shoal("append", "other", "t", "1", "--url", node.url, SHOAL_TOKEN=token)).code == 6
    token_id = json_output(await shoal("tokens", "list", "--json", *where))["tokens"][0]["id"]
    assert (await shoal("tokens", "revoke", token_id, *where)).code == 0


@pytest.mark.slow
async def test_verify_reports_the_location_of_a_changed_byte(node: Shoald) -> None:
    lines = b"".join(b'"reading %d"\n' % n for n in range(100))
    await shoal("append", "diary", "written", "-", "--url", node.url, stdin=lines)
    where = ("--data-dir", str(node.data_dir), "--json")
    assert (await shoal("verify", *where)).code == 5  # the directory is in use
    assert await node.stop() == 0
    intact = json_output(await shoal("verify", *where))
    assert (intact["ok"], intact["streams"], intact["events"], intact["problems"]) == (True, 1, 100, [])
    (path,) = (node.data_dir / "db/g1").glob("main-*.db")
    content = path.read_bytes()
    path.write_bytes(content.replace(b"reading 77", b"reading 7x"))
    damaged = await shoal("verify", *where)
    assert damaged.code == 7
    (problem,) = json.loads(damaged.out)["problems"]
    assert "'diary', version 77" in problem["where"]
    assert (await shoal("verify", "--data-dir", str(node.data_dir / "none"))).code == 4


@pytest.mark.slow
async def test_verify_after_a_kill_counts_what_only_the_journal_has(node: Shoald) -> None:
    await shoal("append", "diary", "written", "-", "--url", node.url, stdin=b"1\n2\n")
    await node.kill9()
    where = ("--data-dir", str(node.data_dir))
    verified = await shoal("verify", *where)
    assert verified.code == 0
    assert "not in the database yet; the next start puts them there" in verified.out
    path = max((node.data_dir / "journal").glob("*.seg"))
    data = path.read_bytes()
    path.write_bytes(data[:4200] + bytes([data[4200] ^ 1]) + data[4201:])
    damaged = await shoal("verify", *where)
    assert damaged.code == 7
    assert "shoal salvage --data-dir" in damaged.out


@pytest.mark.slow
async def test_the_database_can_be_inspected_but_not_changed(node: Shoald) -> None:
    lines = b'{"n": 1}\n{"n": 2}\n'
    await shoal("append", "s", "counted", "-", "--url", node.url, stdin=lines)
    where = ("--data-dir", str(node.data_dir))
    while_running = await shoal("db", "tables", *where)
    assert "shoald is running" in while_running.err
    assert await node.stop() == 0
    tables = {
        row["table"]: row["rows"]
        for row in json_output(await shoal("db", "tables", "--json", *where))["tables"]
    }
    assert (tables["event"], tables["stream"]) == (2, 1)
    assert "CREATE TABLE" in (await shoal("db", "schema", *where)).out
    rows = json_output(await shoal("db", "rows", "events", "--json", *where))["rows"]
    assert [(row["stream"], row["version"], row["type"], row["data"]) for row in rows] == [
        ("s", 0, "counted", '{"n": 1}'),
        ("s", 1, "counted", '{"n": 2}'),
    ]
    count = await shoal("db", "query", "SELECT count(*) AS events FROM events", *where)
    assert count.out.splitlines() == ["events", "2"]
    for statement in ("DELETE FROM event", "DROP TABLE event", "CREATE TABLE mine (a)", "nonsense"):
        assert (await shoal("db", "query", statement, *where)).code == 2
    assert (await shoal("db", "rows", "nothing", *where)).code == 4
    assert (await shoal("db", "tables", "--store", "other", *where)).code == 4
    assert (await shoal("db", "tables", "--data-dir", os.devnull + "x")).code == 4
    await node.start()
    assert json_output(await shoal("read", "s", "--json", "--url", node.url))["version"] == 1
