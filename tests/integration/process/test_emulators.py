"""Runs `shoal qemu run` with a stand-in for the emulator, whose board is ready at once."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.support.fixtures.firmware import write_empty_image
from tests.support.processes.shoald import clean_environ
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux")]

# The file BOARD.fails makes that board's emulator fail, and BOARD.hangs keeps the board from becoming ready.
EMULATOR = """#!/bin/sh
board=$(echo "$@" | grep -o 'board-[0-9]' | head -1)
if [ -e $board.fails ]; then echo 'qemu: no such device'; exit 1; fi
if [ -e $board.hangs ]; then echo "shoal: booting as $$"; else echo "shoal: READY as $$"; fi
exec sleep 600
"""
# The pause is shortened, and the ports are not checked, because the stand-in opens none.
SHOAL = (
    "from shoal_host.commands.firmware import qemu; qemu._OFF_S = 1; qemu._require_free = id; "
    "from shoal_host.cli import main; main()"
)


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_empty_image(Path("image"))
    Path("cards").mkdir()
    for name, text in (("qemu-system-aarch64", EMULATOR), ("mcopy", "#!/bin/sh\n")):
        Path(name).write_text(text)
        Path(name).chmod(0o755)


@contextmanager
def running(nodes: int) -> Iterator[subprocess.Popen[bytes]]:
    arguments = f"qemu run --image image --cards-dir cards --nodes {nodes}".split()
    environ = clean_environ() | {"PATH": f"{Path.cwd()}:{os.defpath}"}
    with (
        Path("output").open("wb") as output,
        subprocess.Popen(
            [sys.executable, "-c", SHOAL, *arguments], env=environ, stdout=output, stderr=output
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def printed(pattern: str, times: int = 1) -> list[str]:
    """Wait until the output has matched `pattern` so many times, and return the matches."""
    read = Path("output").read_text
    return eventually_sync(lambda: len(found := re.findall(pattern, read())) >= times and found, details=read)


@pytest.mark.parametrize(("nodes", "how"), [(1, signal.SIGKILL), (3, signal.SIGTERM)])
def test_an_ended_emulator_starts_again_and_ctrl_c_ends_all(nodes: int, how: signal.Signals) -> None:
    with running(nodes) as process:
        first, *others = map(int, printed(r"seconds: kill (\d+)\n", nodes))
        assert len(printed(r"SHOAL_URL=(.*) SHOAL_TOKEN_FILE")[0].split()) == nodes
        assert ("failover" in Path("output").read_text()) is (nodes == 3)
        os.kill(first, how)
        printed("board-1: the emulator has ended.* starts again in")
        (again,) = printed(r"board-1: starting again.* kill (\d+)\n")
        printed(f"board-1: READY as {again}")
        assert all(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE for pid in others)
        process.send_signal(signal.SIGINT)
        assert process.wait() == 0
        assert not any(map(psutil.pid_exists, (int(again), *others)))


def test_an_emulator_that_cannot_start_ends_the_command_with_its_reason() -> None:
    Path("cards/board-2.fails").touch()
    with running(3) as process:
        assert process.wait(60) == 1
    printed("no such device(?s:.*)board-2 cannot start")


def test_a_board_that_was_ended_while_booting_starts_again() -> None:
    Path("cards/board-2.hangs").touch()
    with running(3):
        (booting,) = printed(r"board-2: booting as (\d+)\n")
        Path("cards/board-2.hangs").unlink()
        os.kill(int(booting), signal.SIGKILL)
        printed("board-2: READY(?s:.*)export SHOAL_URL")


def test_each_failed_restart_is_reported_and_spares_the_other_boards() -> None:
    with running(3):
        first, *others = map(int, printed(r"seconds: kill (\d+)\n", 3))
        Path("cards/board-1.fails").touch()
        os.kill(first, signal.SIGKILL)
        printed("board-1: the emulator has ended: qemu: no such device", 2)
        Path("cards/board-1.fails").unlink()
        printed("board-1: READY", 2)
        assert all(map(psutil.pid_exists, others))
