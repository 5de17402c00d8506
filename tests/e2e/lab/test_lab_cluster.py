"""A short run of `shoal lab` on three real nodes: every fault is injected once, and no guarantee is violated.

Under faults of nodes and NATS servers, no acknowledged event is lost or stored twice, and reads are linearizable.
"""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

import psutil
import pytest

from shoal_host.lab import replacement
from shoal_host.lab.cluster import LabNode
from shoal_host.lab.schedule import JETSTREAM_KINDS, KINDS
from tests.support.fixtures.cli import run
from tests.support.servers.nats import require_nats
from tests.support.simulation.seeds import FIRST_SEED


@pytest.mark.soak(reason="about 50 s of CPU time")
@pytest.mark.timeout(600)
def test_three_nodes_keep_their_guarantees_under_every_fault(tmp_path: Path) -> None:
    """This run is shortened. The full check is `shoal lab --minutes 10`."""
    data_dir = tmp_path / "lab"
    result = run(
        *("lab", "--minutes", "0.4", "--seed", str(FIRST_SEED + 4), "--network", "proxies", "--clients", "6"),
        *("--data-dir", str(data_dir), "--json"),
    )
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert report["violations"] == []
    assert {row["fault"] for row in report["faults"]} == {"none", *KINDS}
    assert all(row["operations"] and row["acked"] for row in report["faults"])
    assert report["outcomes"]["pull: applied"] > 10
    assert report["outcomes"]["ack: applied"] > 10
    assert report["acked"] > 100
    assert all(report["ordered"][count] for count in ("failures", "replays", "removed"))
    assert any(each["later_leader"] and not each["copied"] for each in report["replacements"])
    assert not [child for child in psutil.Process().children() if "shoal_host.lab.node" in child.cmdline()]


@pytest.mark.soak(reason="about 55 s of CPU time")
@pytest.mark.timeout(600)
def test_nodes_on_jetstream_keep_their_guarantees_under_every_fault(tmp_path: Path) -> None:
    require_nats()
    before = set(psutil.Process().children())
    result = run(
        *("lab", "--jetstream", "--minutes", "0.8", "--seed", str(FIRST_SEED + 4), "--clients", "6"),
        *("--data-dir", str(tmp_path / "lab"), "--json"),
    )
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    assert {row["fault"] for row in report["faults"]} == {"none", *JETSTREAM_KINDS}
    assert report["outcomes"]["ack: applied"] > 10
    assert report["acked"] > 100
    assert report["replacements"]
    assert set(psutil.Process().children()) <= before


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_programs_survive_pauses_and_restarts_of_the_leader(tmp_path: Path) -> None:
    shoal = shlex.quote(str(Path(sys.executable).with_name("shoal")))
    log = shlex.quote(str(tmp_path / "program-1.log"))
    result = run(
        *("lab", "--faults", "pause,restart", "--minutes", "0.2", "--seed", "1", "--clients", "3"),
        *("--run", f"{shoal} subscribe own --all", "--run", f"{shoal} append own tried '[1]'"),
        *("--run", f"until grep -q own@0 {log}; do sleep 1; done; exit 7"),
        *("--network", "proxies", "--data-dir", str(tmp_path), "--json"),
    )
    report = json.loads(result.stdout)
    # The third program fails on purpose, once the first has shown the event of the second.
    (violation,) = report["violations"]
    assert result.exit_code == 1
    assert "ended with exit code 7" in violation
    assert {row["fault"] for row in report["faults"]} == {"none", "pause", "restart"}
    assert report["consumers"] == ["loop", "run", "pool", "blocking"]


def replace_nodes(data_dir: Path, minutes: str):
    return run(
        *(
            "lab",
            "--faults",
            "replace",
            "--minutes",
            minutes,
            "--seed",
            str(FIRST_SEED + 2),
            "--clients",
            "3",
        ),
        *("--network", "proxies", "--data-dir", str(data_dir), "--json"),
    )


@pytest.mark.soak(reason="about 40 s of CPU time")
@pytest.mark.timeout(600)
def test_all_founders_are_replaced_from_complete_and_from_compacted_journals(tmp_path: Path) -> None:
    # The fourth new node is the first that can get a copy from a later leader, and only if that leader has dropped a
    # segment by then. That takes some writes, so a busy machine needs the longer run.
    for minutes in ("0.45", "1.5"):
        result = replace_nodes(tmp_path / minutes, minutes)
        assert result.exit_code == 0, result.output
        replaced = json.loads(result.stdout)["replacements"]
        copied = {each["copied"] for each in replaced if each["later_leader"]}
        if True in copied:
            break
    assert [each["old"] for each in replaced[:3]] == ["n1", "n2", "n3"]
    assert copied == {False, True}


@pytest.mark.timeout(600)
@pytest.mark.soak(reason="about 35 s of CPU time on a slow machine")
def test_a_new_node_that_never_votes_fails_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    send = LabNode.send

    def add_as_learner(node, method, path, body=None):
        return send(node, method, path, body | {"role": "learner"} if path.endswith("/join") else body)

    monkeypatch.setattr(LabNode, "send", add_as_learner)
    monkeypatch.setattr(replacement, "STEP_S", 20.0)
    result = replace_nodes(tmp_path / "lab", "0.1")
    assert result.exit_code == 1, result.output
    (violation,) = json.loads(result.stdout)["violations"]
    assert "did not become a voter within 20 s" in violation
    assert "as learner" in violation
