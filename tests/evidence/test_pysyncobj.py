"""Evidence for `docs/design/raft.md`: shoal has its own Raft because pysyncobj loses acknowledged commands.

Three processes run unmodified pysyncobj on loopback with documented options. They get `kill -9`, and no disk fails.
If a version of pysyncobj stops losing commands, these tests fail and the document must be updated.
"""

from __future__ import annotations

import importlib.metadata
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal_host.local.cluster_layout import free_ports
from tests.support.waiting import eventually_sync

pytestmark = pytest.mark.skipif(
    importlib.util.find_spec("pysyncobj") is None, reason="pysyncobj is not installed (extra slow-test)"
)

ROOT = Path(__file__).parents[2]
NODE = Path(__file__).with_name("pysyncobj_node.py")
PAGE = ROOT / "docs/design/raft.md"
COMPACT_AT = 500
BARRIER = 1_000_000


class Node:
    """One PySyncObj process, and its data directory, which is kept across restarts."""

    def __init__(self, directory: Path, addresses: list[str], own: str, *, dumps: bool) -> None:
        self.directory = directory
        self._arguments = [str(directory), "dumps" if dumps else "none", own]
        self._arguments += [address for address in addresses if address != own]
        directory.mkdir()
        os.mkfifo(directory / "go-on")
        self.start()

    def start(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, str(NODE), *self._arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
        )

    def request(self, *command: object) -> dict | list:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(json.dumps(command) + "\n")
        return json.loads(self._process.stdout.readline())

    def kill(self) -> None:
        """Send SIGKILL to this process but not to its children, as the OOM killer does."""
        self._process.kill()
        with self._process:
            pass

    def applied(self) -> set[int]:
        """Wait until this node has caught up, and return the numbers that the test has added to its state."""
        eventually_sync(lambda: self.request("add", BARRIER, 1) == [BARRIER])
        return {number for number in self.request("state")["numbers"] if number < BARRIER}

    def finish_dump(self) -> None:
        """Let PySyncObj's forked child finish writing its snapshot (dump), and wait until the child exits."""
        pid = int((self.directory / "dumping").read_text())
        (self.directory / "go-on").write_bytes(b"")
        eventually_sync(lambda: not is_ours(pid))
        assert (self.directory / "dump").exists()

    def end(self) -> None:
        self.kill()
        dumping = self.directory / "dumping"
        if dumping.exists() and is_ours(pid := int(dumping.read_text())):
            os.kill(pid, signal.SIGKILL)


def is_ours(pid: int) -> bool:
    """Return whether `pid` is a running node. A zombie does not count, because its command line is empty."""
    try:
        return str(NODE).encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError:
        return False


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


@pytest.fixture
def dumps(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.fixture
def nodes(tmp_path: Path, dumps: bool) -> Iterator[list[Node]]:
    addresses = free_addresses(3)
    started: list[Node] = []
    try:
        for number, own in enumerate(addresses):
            started.append(Node(tmp_path / f"node-{number}", addresses, own, dumps=dumps))
        yield started
    finally:
        for node in started:
            node.end()


def kill_all_and_start_again(nodes: list[Node]) -> None:
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()


@pytest.mark.slow
@pytest.mark.parametrize("dumps", [False], indirect=True)
def test_with_a_journal_and_no_dump_file_compaction_loses_what_was_acknowledged(nodes: list[Node]) -> None:
    """With only `journalFile` set, PySyncObj compacts the journal into a snapshot that exists only in memory."""
    acked = set(nodes[0].request("add", 0, 3 * COMPACT_AT))
    assert len(acked) > COMPACT_AT
    for node in nodes:
        assert node.applied() >= acked
        eventually_sync(lambda node=node: node.request("state")["entries"] < COMPACT_AT)
    committed = nodes[0].request("state")["committed"]
    kill_all_and_start_again(nodes)
    for node in nodes:
        # Wait until this node sees a commit by the new leader. After that, the node will not recover any more old
        # entries.
        eventually_sync(lambda node=node: node.request("state")["committed"] > committed)
        state = node.request("state")
        assert state["numbers"] == []
        assert state["first_index"] > COMPACT_AT  # the journal has lost the compacted entries too


@pytest.mark.slow
@pytest.mark.parametrize("dumps", [True], indirect=True)
def test_with_both_files_a_kill_during_a_dump_loses_what_was_acknowledged(nodes: list[Node]) -> None:
    """Pysyncobj writes its snapshot (dump) in a forked process, which finishes after the node is killed.

    At the next start, the node discards its journal and so loses the commands that followed the snapshot.
    """
    before = set(nodes[0].request("add", 0, COMPACT_AT - 50))
    for node in nodes:
        assert node.applied() >= before
    nodes[0].request("add", COMPACT_AT, 100)
    for node in nodes:
        eventually_sync((node.directory / "dumping").exists)
    after = set(nodes[0].request("add", 2 * COMPACT_AT, 400))
    assert after
    for node in nodes:
        node.kill()
    for node in nodes:
        node.finish_dump()
    for node in nodes:
        node.start()
    for node in nodes:
        applied = node.applied()
        assert applied >= before  # the dump is good
        assert applied.isdisjoint(after)


@pytest.mark.slow
@pytest.mark.parametrize("dumps", [True], indirect=True)
def test_without_a_compaction_the_same_kill_loses_nothing(nodes: list[Node]) -> None:
    """A control experiment: it shows that the test harness does not cause the data loss seen in the other tests."""
    acked = set(nodes[0].request("add", 0, COMPACT_AT - 50))
    assert acked
    kill_all_and_start_again(nodes)
    for node in nodes:
        assert node.applied() >= acked


@pytest.mark.slow
def test_the_document_names_the_tested_version() -> None:
    version = importlib.metadata.version("pysyncobj")
    assert re.search(rf"\bpysyncobj {re.escape(version)}\b", PAGE.read_text())
