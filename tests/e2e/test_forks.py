"""The owner follows the finding `history-forked` with real processes, and gets every missing event back."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from operator import ne
from pathlib import Path

import pytest

from tests.support.processes.shoald import clean_environ, free_port, running
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class Owner:
    """Types commands into a shell, whose SHOAL_URL names the nodes that serve."""

    def __init__(self, directory, nodes):
        self.directory = directory
        path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
        self.environ = clean_environ() | {"SHOAL_URL": " ".join(each.url for each in nodes), "PATH": path}

    def run(self, line, codes=(0,)):
        done = subprocess.run(
            ["/bin/sh", "-c", line],
            cwd=self.directory,
            env=self.environ,
            text=True,
            capture_output=True,
            check=False,
        )
        assert done.returncode in codes, f"{line}: {done.stdout}{done.stderr}"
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

    @contextmanager
    def serving(self, line):
        command = ["/bin/sh", "-c", f"exec {line} --discovery none"]
        with subprocess.Popen(
            command, cwd=self.directory, env=self.environ, stdout=subprocess.PIPE
        ) as process:
            try:
                assert b"ready" in process.stdout.readline()
                yield
            finally:
                process.terminate()

    def rescue(self, remedy):
        """Run the commands of a remedy, except for the last, which is returned."""
        remedy = remedy.replace("4599", str(free_port())).replace("DIR", "'my stick'")
        *copy, start, export, store, last = re.findall(r"`([^`]+)`", remedy)
        for line in copy:
            self.run(line)
        with self.serving(start):
            self.run(export)
        self.run(store)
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


def test_the_events_of_the_survivor_return_to_the_cluster(tmp_path):
    with running(tmp_path, "a", "b", "c") as (survivor, *pair):
        for node in pair:
            node.kill()
            node.start(freezable=True)
        owner = Owner(tmp_path, pair)
        owner.problems([])
        owner.append("early")
        snapshot(pair)
        owner.append("lost-1", "lost-2", "lost-3")
        owner.problems([])
        survivor.kill()
        roll_back(pair)
        owner.problems(["member-down"])
        owner.append("new")
        survivor.start()
        (problem,) = owner.problems(["history-forked"])
        remove = owner.rescue(problem["do"])
        assert owner.marks() == ["early", "new", "lost-1", "lost-2", "lost-3"]
        owner.problems(["history-forked"])
        survivor.kill()
        owner.run(remove)
        owner.problems(["no-margin"])
        survivor.data_dir.rename(tmp_path / "aside")
        survivor._command += ["--bootstrap-expect", "0"]
        survivor.start()
        owner.run("shoal cluster add a")
        owner.problems([])


@pytest.mark.parametrize("keeper", ["the node", "another machine"])
def test_the_events_of_the_backups_return_to_a_single_node(tmp_path, keeper):
    (disk := tmp_path / "my stick").mkdir()
    (disk / "shoal-archive").touch()
    with running(tmp_path, "pi") as (node,):
        node.kill()
        node._command += ["--backup-dir", str(disk), "--backup-every", "1s"] * (keeper == "the node")
        node.start(freezable=True)
        owner = Owner(tmp_path, [node])

        def last_backup_at():
            return node.call("GET", "/v1/health").get("last_backup_at")

        def back_up():
            if keeper == "another machine":
                return owner.run("shoal backup 'my stick'")
            for _ in range(2):
                eventually_sync(last_backup_at, partial(ne, last_backup_at()))
            return None

        owner.append("early")
        back_up()
        snapshot([node])
        owner.append("lost")
        back_up()
        roll_back([node])
        owner.append("new")
        back_up()
        (problem,) = owner.problems(["history-forked"])
        accept = owner.rescue(problem["do"])
        assert owner.marks() == ["early", "new", "lost"]
        node.kill()
        node.start()
        owner.problems(["history-forked"])
        owner.run(accept)
        back_up()
        owner.problems([])
