"""The programs of `shoal lab --run`: how their end is reported, and that nothing of them outlives the lab."""

from __future__ import annotations

import asyncio
import os

import psutil
import pytest

from shoal_host.lab import programs
from shoal_host.lab.programs import environ_for, running_program
from shoal_host.lab.recorder import ProgramRecord
from tests.support.fixtures.lab import StubNode
from tests.support.waiting import eventually


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("command", "code", "lines"),
    [
        ("true", 0, []),
        ("seq 100; kill -9 $$", -9, [str(number) for number in range(86, 101)]),
        ("sleep 100 & echo held; exit 4", 4, ["held"]),
        ("echo out; printf 'error \\377' >&2; exit 3", 3, ["out", "error \ufffd"]),
    ],
)
async def test_the_end_of_a_program_is_reported_with_its_last_lines(tmp_path, command, code, lines) -> None:
    ended = []
    async with running_program(
        command, os.environ, tmp_path / "log", lambda *end: ended.append(end), [].append
    ):
        await eventually(lambda: ended)
    assert ended == [(code, lines)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "command",
    [
        "trap '' TERM; sleep 100 & echo $!; wait",
        "(setsid sleep 100 & echo $!); sleep 100",
        "env -i setsid sleep 100 & echo $!; wait",
        "(env -i timeout 100 sleep 100 & echo $!); sleep 100",
        "(sleep 100 & echo $!); trap 'exit 9' TERM; sleep 100 & wait",
    ],
)
async def test_stopping_a_program_ends_its_children_and_is_no_failure(tmp_path, monkeypatch, command) -> None:
    monkeypatch.setattr(programs, "STOP_S", 0.5)
    ended, log = [], tmp_path / "log"
    async with running_program(command, os.environ, log, lambda *end: ended.append(end), [].append):
        said = await eventually(lambda: asyncio.to_thread(log.read_text), ignoring=FileNotFoundError)
        assert await asyncio.to_thread(is_running, int(said))
    assert not await asyncio.to_thread(is_running, int(said))
    assert ended == []


@pytest.mark.sampled
@pytest.mark.parametrize(("handler", "code"), [("-", 143), ("exit 0", 0), ("exit 6", 6)])
async def test_the_shell_does_not_hide_the_exit_code_of_a_stopped_program(tmp_path, handler, code) -> None:
    command = f"""cd / && sh -c 'trap "{handler}" TERM; echo ready; while :; do sleep 1; done'"""
    records, log = [], tmp_path / "log"
    async with running_program(command, os.environ, log, pytest.fail, records.append):
        await eventually(lambda: asyncio.to_thread(log.read_text), ignoring=FileNotFoundError)
    assert records == [ProgramRecord(command, code, stopped=True, log=str(log))]


@pytest.mark.slow
async def test_the_log_of_a_program_has_a_limit(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(programs, "LOG_BYTES", 1_000)
    ended, log = [], tmp_path / "log"
    async with running_program(
        "seq 300000; exit 1", os.environ, log, lambda *end: ended.append(end), [].append
    ):
        await eventually(lambda: ended)
    kept = await asyncio.to_thread(log.read_text)
    assert (len(kept) < 70_000, kept.endswith("is left out\n")) == (True, True)
    assert ended[0][1][-1] == "300000"


def test_a_program_gets_all_nodes_and_nothing_of_the_users_own_cluster() -> None:
    nodes = [StubNode("http://a"), StubNode("http://b")]
    own = {"SHOAL_URL": "https://barn", "SHOAL_TOKEN": "secret", "SHOAL_STORE": "cows", "HOME": "/home"}
    assert environ_for(nodes, own) == {
        "SHOAL_URL": "http://a http://b",
        "HOME": "/home",
        "PYTHONUNBUFFERED": "1",
    }
    nodes[0].token = "lab"
    assert environ_for(nodes, own)["SHOAL_TOKEN"] == "lab"
