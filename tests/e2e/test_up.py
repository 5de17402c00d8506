"""Tests for `shoal up` (which `make run` uses), with a real `shoald` and real readings from this machine."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from asyncio.subprocess import PIPE
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any

import aiohttp
import psutil
import pytest

from shoal.security.tokens import TokenFile
from tests.support.processes.shoald import (
    PATIENCE_S,
    Shoald,
    clean_environ,
    family,
    free_port,
    gone,
    kill_family,
    line_of,
    number,
    up,
)
from tests.support.simulation.seeds import quick_first
from tests.support.waiting import eventually


@pytest.mark.slow
async def test_real_readings_arrive_and_ctrl_c_leaves_nothing_behind(tmp_path: Path) -> None:
    async with up(tmp_path / "data", "--agent", "--interval", "0.2") as process:
        banner = await line_of(process, having="listens at http://127.0.0.1:")
        assert str(tmp_path / "data") in await line_of(process)
        hint = await line_of(process, having=" tail board-")
        url = banner.split()[-1]
        assert url in hint
        readings = [await line_of(process, having="cpu") for _ in range(3)]
        assert all("memory" in reading and "processes" in reading for reading in readings)
        stream_id = hint.split(" tail ")[1].split()[0]
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"{url}/v1/streams/{stream_id}") as response,
        ):
            events = (await response.json())["events"]
        types = [event["event_type"] for event in events]
        assert types[0] == "board_agent_started"
        measured = events[types.index("board_measured")]["data"]
        assert 0 < measured["memory_total_bytes"] <= psutil.virtual_memory().total
        processes = family(process)
        assert len(processes) == 3
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
        assert process.stderr is not None
        assert await process.stderr.read() == b""
        await gone(processes)


@pytest.mark.slow
@pytest.mark.parametrize("log_format", ["text", "json"])
async def test_a_terminal_shows_the_warnings_of_the_node_and_no_other_log_lines(
    tmp_path, monkeypatch, log_format
):
    environ = clean_environ() | {"SHOAL_LOG_FORMAT": log_format}
    monkeypatch.setattr("tests.support.processes.shoald.clean_environ", lambda: environ)
    ours, terminal = os.openpty()
    with os.fdopen(ours, "rb", 0) as screen, os.fdopen(terminal, "wb", 0) as last:
        async with up(tmp_path / "data", stderr=terminal) as process:
            url = (await process.stdout.readline()).decode().split()[-1]
            async with (
                aiohttp.ClientSession() as session,
                session.post(f"{url}/api/v2/write?bucket=mian", data="air celsius=19.5") as response,
            ):
                assert response.status == 204
            os.killpg(process.pid, signal.SIGINT)
            assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
        last.write(b"the end")
        shown = b""
        while not shown.endswith(b"the end"):
            shown += screen.read(4096)
    assert b"there is no store 'mian'" in shown
    assert b"shutting down" not in shown


@pytest.mark.slow
async def test_a_node_survives_unwritable_output_and_sighup_under_nohup(tmp_path: Path) -> None:
    """SIGHUP simulates closing the terminal, and writing to /dev/full simulates a full disk."""
    listen = f"127.0.0.1:{free_port()}"
    command = (
        "trap '' HUP; exec \"$@\" >/dev/full 2>&1",
        *("sh", sys.executable, "-m", "shoal_host.cli", "up", "--agent", "--logs", "--interval", "0.1"),
        *("--data-dir", str(tmp_path / "data"), "--listen", listen),
    )
    process = await asyncio.create_subprocess_exec("sh", "-c", *command, env=clean_environ())
    try:
        async with asyncio.timeout(PATIENCE_S), aiohttp.ClientSession() as session:
            seen = 0
            while seen < 10:
                with suppress(aiohttp.ClientError):
                    async with session.get(f"http://{listen}/v1/events") as response:
                        before, seen = seen, (await response.json())["head"]
                        if before == 0 < seen:
                            process.send_signal(signal.SIGHUP)
                await asyncio.sleep(0.05)
        process.terminate()
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
    finally:
        await kill_family(process)


@pytest.mark.slow
async def test_json_lists_the_nodes_and_a_restart_keeps_the_data(tmp_path: Path) -> None:
    ids = set()
    for round_ in range(2):
        async with up(tmp_path / "data", "--json") as process:
            (node,) = json.loads(await line_of(process))["nodes"]
            assert set(node) == {"id", "url", "pid", "data_dir"}
            assert psutil.Process(node["pid"]).is_running()
            assert node["data_dir"] == str(tmp_path / "data")
            ids.add(node["id"])
            async with aiohttp.ClientSession() as session:
                async with session.get(f"{node['url']}/v1/info") as response:
                    assert (await response.json())["node"]["node_id"] == node["id"]
                body: list[dict[str, Any]] = [{"event_type": "t", "data": round_}]
                async with session.post(f"{node['url']}/v1/streams/s", json=body) as response:
                    assert (await response.json())["version"] == round_
            process.send_signal(signal.SIGTERM)
            assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
    assert len(ids) == 1


@pytest.mark.slow
async def test_a_node_with_tokens_shows_its_readings_too(tmp_path: Path) -> None:
    """`shoal up` creates a token for its board agent, and on exit removes only that token."""
    file = TokenFile(tmp_path / "data")
    await asyncio.to_thread(file.add, "admin", name="mine")
    async with up(tmp_path / "data", "--agent", "--interval", "0.2") as process:
        await line_of(process, having="cpu")
        mine, own = await asyncio.to_thread(file.tokens)
        assert (mine.name, own.name, own.role, own.streams) == ("mine", "shoal up", "append", ("board-*",))
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
    assert [token.name for token in await asyncio.to_thread(file.tokens)] == ["mine"]


@pytest.mark.slow
async def test_the_first_token_of_a_running_node_does_not_end_its_agent(tmp_path: Path) -> None:
    """When the node starts to require tokens, `shoal up` creates one for itself and keeps showing readings."""
    file = TokenFile(tmp_path / "data")
    async with up(tmp_path / "data", "--agent", "--interval", "0.2") as process:
        assert process.stderr is not None
        await line_of(process, having="cpu")
        await asyncio.to_thread(file.add, "admin", name="mine")
        stderr = await asyncio.wait_for(process.stderr.readline(), PATIENCE_S)
        assert stderr == b"shoal: the node now requires tokens; the agent continues with its own token\n"
        first_number = number(await line_of(process, having="cpu"))
        while number(await line_of(process, having="cpu")) < first_number + 10:
            pass  # Read ten more readings, to be sure that the restarted agent produces some.
        assert {token.name for token in await asyncio.to_thread(file.tokens)} == {"mine", "shoal up"}
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 0
        assert await process.stderr.read() == b""
    assert [token.name for token in await asyncio.to_thread(file.tokens)] == ["mine"]


@pytest.mark.slow
async def test_an_up_that_finds_the_directory_in_use_leaves_its_tokens_alone(tmp_path: Path) -> None:
    file = TokenFile(tmp_path / "data")
    await asyncio.to_thread(file.add, "admin", name="mine")
    async with up(tmp_path / "data", "--agent", "--interval", "0.2") as first:
        await line_of(first, having="cpu")
        before = await asyncio.to_thread(file.tokens)
        async with up(tmp_path / "data", "--agent") as second:
            assert await asyncio.wait_for(second.wait(), PATIENCE_S) == 2
        assert await asyncio.to_thread(file.tokens) == before
        first.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(first.wait(), PATIENCE_S) == 0


@pytest.mark.slow_sampled
@pytest.mark.parametrize(("missing", "as_json"), [(False, True), (False, False), (True, False)])
async def test_a_damaged_directory_ends_with_7(tmp_path: Path, *, missing: bool, as_json: bool) -> None:
    node = Shoald(tmp_path / "data")
    await node.start()
    events = [{"event_type": "t", "data": f"reading {number}"} for number in range(9)]
    async with aiohttp.ClientSession() as session:
        # Append the events one by one, so that the damaged record is not the journal's last. Damage to the last record
        # would pass for a torn write.
        for event in events:
            async with session.post(f"{node.url}/v1/streams/s", json=[event]) as response:
                assert response.status == 201
    await node.kill9()
    (segment,) = (node.data_dir / "journal").glob("*.seg")
    if missing:
        segment.unlink()
    else:
        segment.write_bytes(segment.read_bytes().replace(b"reading 3", b"reading x"))
    async with up(node.data_dir, *(["--json"] if as_json else [])) as process:
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 7
        assert process.stdout is not None
        assert process.stderr is not None
        stderr = (await process.stderr.read()).decode()
        assert await process.stdout.read() == b""
        detail = json.loads(stderr)["error"]["detail"] if as_json else stderr
        assert ("the journal is missing" if missing else "was durable and is damaged") in detail


@pytest.mark.slow
async def test_a_node_that_dies_is_reported(tmp_path: Path) -> None:
    async with up(tmp_path / "data", "--agent", "--json") as process:
        (node,) = json.loads(await line_of(process))["nodes"]
        processes = family(process)
        os.kill(node["pid"], signal.SIGKILL)
        assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 1
        assert process.stderr is not None
        stderr = (await process.stderr.read()).decode()
        assert "shoald was ended by signal 9" in stderr
        assert "Traceback" not in stderr
        await gone(processes)


@pytest.mark.slow
async def test_nothing_outlives_an_up_that_was_killed(tmp_path: Path) -> None:
    async with up(tmp_path / "data", "--agent", "--json") as process:
        await line_of(process)
        processes = family(process)
        process.kill()
        await process.wait()
        await gone(processes)


@pytest.mark.slow
async def test_the_agent_continues_after_an_outage_of_the_node(tmp_path: Path) -> None:
    """Readings taken during the outage arrive late, in order and without duplicates."""
    node = Shoald(tmp_path / "data")
    await node.start()
    agent = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "shoal_device.agent", "--url", node.url, "--node", "x", "--interval", "0.1"),
        stderr=PIPE,
        env=clean_environ(),
    )
    try:
        before = await measurements(node, 5)
        for _ in range(2):
            await node.kill9()
            await node.start()
            before = await measurements(node, len(before) + 10)
        agent.terminate()
        assert await asyncio.wait_for(agent.wait(), PATIENCE_S) == 0
        times = [event["data"]["measured_epoch_us"] for event in await measurements(node, len(before))]
        assert times == sorted(set(times))
        longest = max(later - earlier for earlier, later in pairwise(times))
        assert longest < 1_000_000, "readings taken while the node was down are missing"
    finally:
        if agent.returncode is None:
            agent.kill()
            await agent.wait()
        await node.close()


async def measurements(node: Shoald, at_least: int) -> list[dict[str, Any]]:
    """Wait until the stream has `at_least` readings, and return them."""

    async def read() -> list[dict[str, Any]]:
        async with session.get(f"{node.url}/v1/streams/board-x", params={"limit": "10000"}) as response:
            events = (await response.json()).get("events", [])
        return [event for event in events if event["event_type"] == "board_measured"]

    async with aiohttp.ClientSession() as session:
        return await eventually(read, lambda found: len(found) >= at_least)


@pytest.mark.slow
@pytest.mark.parametrize("taken", quick_first([True, False]))
async def test_a_node_that_cannot_start_reports_why_and_exits_with_2(tmp_path: Path, *, taken: bool) -> None:
    """Startup fails in two ways: if `taken`, the port is in use; otherwise the data directory is in use."""
    node = Shoald(tmp_path / "data")
    await node.start()
    try:
        directory = tmp_path / "other" if taken else node.data_dir
        listen = f"127.0.0.1:{node.port}" if taken else None
        async with up(directory, listen=listen) as process:
            assert await asyncio.wait_for(process.wait(), PATIENCE_S) == 2
            assert process.stderr is not None
            stderr = (await process.stderr.read()).decode()
            assert ("choose another with --listen" in stderr) if taken else ("in use" in stderr)
            assert "Traceback" not in stderr
    finally:
        await node.close()
