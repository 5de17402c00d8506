"""`shoal lab --url` with real nodes, which are killed instead of unplugged."""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
from contextlib import contextmanager
from subprocess import PIPE, Popen

import pytest

from tests.support.processes.shoald import clean_environ, running

pytestmark = pytest.mark.slow


@contextmanager
def lab(url: str, answer: bytes, until: str, minutes: str = "0.05"):
    """Run the command, answer its question on a terminal, and yield the process once it has said `until`."""
    command = [sys.executable, "-m", "shoal_host.cli", "lab", "--url", url, "--minutes", minutes, "--json"]
    keyboard, terminal = os.openpty()
    os.write(keyboard, answer)
    with Popen(command, env=clean_environ(), stdin=terminal, stdout=PIPE, stderr=PIPE, text=True) as process:
        try:
            assert any(until in line for line in process.stderr)
            yield process
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)


@pytest.mark.parametrize(("verdict", "code"), [("survived", 0), ("lost", 1)])
def test_a_restart_is_judged_by_what_the_node_still_has(tmp_path, verdict, code) -> None:
    with running(tmp_path, "a") as (node,), lab(node.url, b"y\n", "pull the plugs") as process:
        node.kill()
        if verdict == "lost":
            shutil.rmtree(node.data_dir)
        node.start()
        assert (json.load(process.stdout)["verdict"], process.wait()) == (verdict, code)


def test_the_owner_can_decline_or_interrupt(tmp_path) -> None:
    with running(tmp_path, "a") as (node,):
        with lab(node.url, b"n\n", "back up first") as process:
            assert process.wait() == 2
        assert node.call("GET", "/v1/streams")["streams"] == []
        with lab(node.url, b"y\n", "pull the plugs", minutes="5") as process:
            process.send_signal(signal.SIGINT)
            assert (json.load(process.stdout)["verdict"], process.wait()) == ("none", 130)
