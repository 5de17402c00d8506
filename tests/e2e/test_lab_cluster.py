"""A short run of `shoal lab` on three real boards: every fault once, and every promise kept."""

from __future__ import annotations

import json
from pathlib import Path

import psutil
import pytest

from shoal_host.lab.schedule import KINDS
from tests.support.fixtures.cli import run
from tests.support.simulation.seeds import FIRST_SEED


@pytest.mark.soak
def test_three_boards_under_every_fault_keep_their_promises(tmp_path: Path) -> None:
    """What there is time for: `shoal lab --minutes 10` is the real one."""
    place = tmp_path / "lab"
    result = run(
        *("lab", "--minutes", "0.4", "--seed", str(FIRST_SEED + 4), "--network", "proxies", "--clients", "6"),
        *("--data-dir", str(place), "--json"),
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
