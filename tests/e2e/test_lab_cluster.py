"""A short run of `shoal lab` on three real nodes: every fault is injected once, and no guarantee is violated."""

from __future__ import annotations

import json
from pathlib import Path

import psutil
import pytest

from shoal_host.lab.schedule import JETSTREAM_KINDS, KINDS
from tests.support.fixtures.cli import run
from tests.support.servers.nats import require_nats
from tests.support.simulation.seeds import FIRST_SEED


@pytest.mark.soak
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
    assert not [child for child in psutil.Process().children() if "shoal_host.lab.node" in child.cmdline()]


@pytest.mark.soak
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
    assert set(psutil.Process().children()) <= before
