"""The user's own programs, which `shoal lab --run` starts beside the nodes."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, cast

import psutil

from shoal.base.futures import cancel_and_wait
from shoal_host.lab.cluster import LabNode
from shoal_host.lab.recorder import ProgramRecord
from shoal_host.local.children import spawn

STOP_S: Final = 5.0
"""How long a program has between SIGTERM and SIGKILL."""
LOG_BYTES: Final = 16 * 1024 * 1024
_TAIL_BYTES: Final = 4_096
_LAST_LINES: Final = 15
_POLL_S: Final = 0.05
_MARK: Final = "LAB_PROGRAM_ID"
"""The variable by which the lab recognises a program's children, even those that have left its session."""
_OTHER_CLUSTER: Final = ("SHOAL_TOKEN", "SHOAL_TOKEN_FILE", "SHOAL_CA_FILE", "SHOAL_STORE")


def environ_for(nodes: Sequence[LabNode], environ: Mapping[str, str]) -> dict[str, str]:
    """Return `environ` with the variables of a client of `nodes`, in place of those for the user's own cluster."""
    own = {name: value for name, value in environ.items() if name not in _OTHER_CLUSTER}
    # Without buffers, the last lines of a Python program are in the order in which it wrote them.
    own |= {"SHOAL_URL": " ".join(node.url for node in nodes), "PYTHONUNBUFFERED": "1"}
    return own | ({"SHOAL_TOKEN": nodes[0].token} if nodes[0].token else {})


@asynccontextmanager
async def running_program(
    command: str,
    environ: Mapping[str, str],
    log: Path,
    ended: Callable[[int, list[str]], None],
    record: Callable[[ProgramRecord], None],
) -> AsyncIterator[None]:
    """Run `command` in the shell during the block, and then stop it and its children.

    Its first `LOG_BYTES` of output go into the file `log`. If it ends by itself, `ended` gets its exit code, which is
    negative for a signal, and its last lines. `record` learns after the block how it has ended, in either way.
    """
    mark = secrets.token_hex(8)
    tail = bytearray()
    # Without the trap, the shell itself would die of SIGTERM, and hide the exit code of the program that it waits for.
    script = f"trap 'exit $?' TERM; {command}"
    process = await spawn("/bin/sh", "-c", script, stdout=PIPE, stderr=STDOUT, env={**environ, _MARK: mark})
    reading = asyncio.create_task(_read(process, log, tail))

    async def watch() -> None:
        code = await _exit_code(process)
        await asyncio.wait([reading], timeout=0.5)
        ended(code, tail.decode(errors="replace").splitlines()[-_LAST_LINES:])

    watching = asyncio.create_task(watch())
    try:
        yield
    finally:
        stopped = process.returncode is None
        await (cancel_and_wait(watching) if stopped else watching)
        await _stop(process.pid, mark)
        await asyncio.wait([reading], timeout=1)
        await cancel_and_wait(reading)
        with suppress(TimeoutError):  # The lab may not signal another user's process.
            await asyncio.wait_for(_exit_code(process), STOP_S)
        record(ProgramRecord(command, process.returncode, stopped, str(log)))


async def _exit_code(process: Process) -> int:
    # `process.wait` would also wait for the children that have inherited the pipe.
    while process.returncode is None:  # noqa: ASYNC110 - so the exit is polled
        await asyncio.sleep(_POLL_S)
    return process.returncode


async def _read(process: Process, log: Path, tail: bytearray) -> None:
    output = cast("asyncio.StreamReader", process.stdout)
    with await asyncio.to_thread(log.open, "wb", buffering=0) as file:
        room = LOG_BYTES
        while piece := await output.read(64 * 1024):
            tail[:] = (tail + piece)[-_TAIL_BYTES:]
            if room > 0:
                room -= len(piece)
                note = b"" if room > 0 else b"\nshoal lab: the rest of the output is left out\n"
                await asyncio.to_thread(file.write, piece + note)


async def _stop(session: int, mark: str) -> None:
    """Send SIGTERM to all processes of a program, and SIGKILL to those that remain after `STOP_S`."""
    now_s = asyncio.get_running_loop().time
    kill_s = now_s() + STOP_S
    asked: set[psutil.Process] = set()
    while (found := await asyncio.to_thread(_processes, session, mark, asked)) and now_s() < kill_s + STOP_S:
        is_late = now_s() >= kill_s
        for process in found if is_late else found - asked:
            with suppress(psutil.NoSuchProcess, psutil.AccessDenied):  # as for a child of sudo
                process.send_signal(signal.SIGKILL if is_late else signal.SIGTERM)
        asked |= found
        await asyncio.sleep(_POLL_S)


def _processes(session: int, mark: str, known: set[psutil.Process]) -> set[psutil.Process]:
    found = set[psutil.Process]()
    for process in psutil.process_iter():
        with suppress(psutil.Error, ProcessLookupError):  # it has just ended, or is another user's
            if process in known or os.getsid(process.pid) == session or process.environ().get(_MARK) == mark:
                family = (process, *process.children(recursive=True))
                found.update(each for each in family if each.status() != psutil.STATUS_ZOMBIE)
    return found
