"""Plays the owner of real nodes, who makes images of their disks and follows the printed advice."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from tests.support.processes.shoald import clean_environ
from tests.support.waiting import eventually_sync

SECOND_WAY = "To keep this node's data instead"


def commands_in(advice):
    found = (quoted or indented for quoted, indented in re.findall(r"(?m)`([^`]+)`|^  (shoal .*)", advice))
    return [each for each in found if not each.startswith("shoal manual")]


class Owner:
    """Types commands into a shell, whose SHOAL_URL names the nodes that serve."""

    def __init__(self, directory, nodes):
        self.directory = directory
        path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
        self.environ = clean_environ() | {"SHOAL_URL": " ".join(each.url for each in nodes), "PATH": path}

    def run(self, line, codes=(0,)):
        """Return the output of a command. `notes` then has its stderr."""
        done = subprocess.run(
            ["/bin/sh", "-c", line],
            cwd=self.directory,
            env=self.environ,
            text=True,
            capture_output=True,
            check=False,
        )
        assert done.returncode in codes, f"{line}: {done.stdout}{done.stderr}"
        self.notes = done.stderr
        return done.stdout

    def append(self, *marks):
        for mark in marks:
            self.run(f"shoal append orders noted '\"{mark}\"'")

    def marks(self):
        return [each["data"] for each in json.loads(self.run("shoal read orders --json"))["events"]]

    def problems(self, wanted):
        def observe():
            found = json.loads(self.run("shoal status --json", (0, 1, 5)))["problems"]
            return [
                each for each in found if not each["kind"].startswith(("disk", "board", "clock", "memory"))
            ]

        return eventually_sync(observe, lambda found: [each["kind"] for each in found] == wanted)

    def rescue(self, remedy):
        """Run the commands that add the events of the other side, except for the last, which is returned."""
        *lines, last = commands_in(remedy.replace("DIR", "'my stick'").rpartition(SECOND_WAY)[2])
        for line in lines:
            self.run(line)
        return last


def snapshot(nodes):
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    time.sleep(0.1)
    for node in nodes:
        shutil.copytree(node.data_dir, f"{node.data_dir}.image")
        node.process.send_signal(signal.SIGCONT)


def roll_back(nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        shutil.rmtree(node.data_dir)
        shutil.move(f"{node.data_dir}.image", node.data_dir)
        node.start(freezable=True)
