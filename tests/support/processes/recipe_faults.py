"""Interrupts a program at each of its lines, runs it again, and prints what it printed in the end, as JSON.

Usage: recipe_faults.py PROGRAM kill|raise STEP. Only every STEP-th indented line is tried. Each run is a fork of
this process, which saves the time that importing shoal takes.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from types import FrameType
from typing import Any

import shoal.sync

PATIENCE_S = 50
FILE = "<recipe>"


def run(text: str, directory: Path, on_line: Callable[[int], None]) -> tuple[int, str]:
    """Run the program in a child process, and return its exit code and output."""

    def trace(frame: FrameType, event: str, _argument: Any) -> Any:
        if frame.f_code.co_filename != FILE:
            return None
        if event == "line":
            on_line(frame.f_lineno)
        return trace

    output = directory / "output"
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), output.read_text()
    signal.alarm(PATIENCE_S)
    os.chdir(directory)
    with output.open("w", buffering=1) as file, redirect_stdout(file), redirect_stderr(file):
        sys.settrace(trace)
        try:
            exec(compile(text, FILE, "exec", dont_inherit=True), {"__name__": "__main__"})  # noqa: S102 - the manual's own text
        except BaseException:  # noqa: BLE001 - the child must not return into the parent's code
            traceback.print_exc()
            os._exit(1)
    os._exit(0)


def lines_of(text: str) -> Counter[int]:
    """Count how often an undisturbed run executes each indented line."""
    with tempfile.TemporaryDirectory(dir=".") as name, tempfile.TemporaryFile("w+", buffering=1) as log:
        code, printed = run(text, Path(name).resolve(), lambda line: print(line, file=log))
        assert code == 0, printed
        log.seek(0)
        return Counter(line for line in map(int, log) if text.splitlines()[line - 1].startswith(" "))


def disturbed(text: str, fault: str, line: int, visit: int) -> str | None:
    """Return the output after a fault at one visit of a line, or None if the program took another path."""
    with tempfile.TemporaryDirectory(dir=".") as name:
        directory, visits = Path(name).resolve(), Counter[int]()

        def strike(at: int) -> None:
            visits[at] += 1
            if (at, visits[at]) == (line, visit):
                (directory / "struck").touch()
                if fault == "kill":
                    os.kill(os.getpid(), signal.SIGKILL)
                raise OSError("this line fails once")

        code, printed = run(text, directory, strike)
        if code:
            _, printed = run(text, directory, lambda _line: None)
        return printed if (directory / "struck").exists() else None


def main(program: str, fault: str, step: str) -> None:
    text = Path(program).read_text()
    with tempfile.TemporaryDirectory(dir=".") as name, shoal.sync.open("main", data_dir=name):
        pass  # This imports the modules that a store loads late.
    lines = sorted(lines_of(text).items())[:: int(step)]
    results = {line: disturbed(text, fault, line, (visits + 1) // 2) for line, visits in lines}
    json.dump({line: printed for line, printed in results.items() if printed is not None}, sys.stdout)


if __name__ == "__main__":
    main(*sys.argv[1:])
