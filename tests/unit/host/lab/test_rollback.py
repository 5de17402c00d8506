"""The lab rolls one follower back, fails if it stays behind or reports a fork, and counts elections by their terms."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from shoal.errors import Unavailable
from shoal_host.lab import cluster
from shoal_host.lab.cluster import LabCluster, LabNode
from shoal_host.lab.final import note_forks
from shoal_host.lab.injector import Injector
from shoal_host.lab.network import Proxies
from shoal_host.lab.recorder import Recorder
from shoal_host.lab.schedule import Fault
from shoal_host.local.cluster_layout import Place


class FakeNode(LabNode):
    """A node with a real directory and no process."""

    def __init__(self, directory: Path, role: str) -> None:
        session: Any = None
        super().__init__(
            Place(directory.name, "127.0.0.1:1", "127.0.0.1:2", directory, None), (), print, session
        )
        self.info: dict[str, Any] = {"node": {"role": role, "term": 7}}
        self.findings: list[dict[str, str]] = []
        self.catches_up = True
        self.started_with: str | None = None
        self.log = directory / "log"
        directory.mkdir()
        self.log.write_text("early")

    async def start(self) -> None:
        self.started_with = self.log.read_text()

    async def serves_reads(self) -> bool:
        return self.catches_up

    async def get_json(self, path: str) -> dict[str, Any] | None:
        return {"findings": self.findings} if path == "/v1/health" else self.info


@pytest.fixture
def lab(tmp_path: Path) -> Any:
    made = LabCluster((), Proxies(()), print)
    made.nodes += [FakeNode(tmp_path / f"n{n}", "leader" if n == 3 else "follower") for n in (1, 2, 3)]
    return made


@pytest.mark.parametrize(("target", "hit"), [(1, "n2"), (None, "n1")])
async def test_a_follower_starts_from_the_earlier_copy(lab, target, hit) -> None:
    injector = Injector(lab, None, print)
    assert await injector.begin((Fault("rollback", target),)) == [hit]
    for node in lab.nodes:
        node.log.write_text("late")
    await injector.end()
    assert [node.node_id for node in lab.nodes if node.started_with == "early"] == [hit]


async def test_a_follower_that_stays_behind_ends_the_run(lab, monkeypatch) -> None:
    monkeypatch.setattr(cluster, "READY_S", 0.05)
    injector = Injector(lab, None, print)
    await injector.begin((Fault("rollback", 0),))
    lab.nodes[0].catches_up = False
    with pytest.raises(Unavailable, match=r"n1 serves no read .* after the end of the rollback at n1"):
        await injector.end()


async def test_a_fork_is_one_violation_for_each_node_that_reports_it(lab, tmp_path: Path) -> None:
    lab.nodes[0].findings = [{"kind": "no-backups"}]
    lab.nodes[1].findings = [{"kind": "no-backups"}, {"kind": "history-forked"}]
    with Recorder(tmp_path / "history") as recorder:
        for _ in range(2):
            await note_forks(lab.nodes, recorder)
    assert [line.what for line in recorder.lines] == ["n2 has the finding history-forked: see n2.log"]


async def test_each_later_term_is_one_election_however_many_were_skipped(lab) -> None:
    first = await lab.term()
    for node, term in zip(lab.nodes, (40_000, 0, 90_000), strict=True):
        node.info["node"]["term"] = term
        await lab.infos()
    assert lab.elections_since(first) == 2
