"""The benchmark's rows for JetStream."""

from __future__ import annotations

from shoal_host.bench.harness.rows import Ratio
from shoal_host.bench.scenarios.cluster.jetstream import rate_row


def test_each_phase_is_compared_with_its_own_baseline() -> None:
    """JetStream and Raft have the same median rate, but JetStream is slower in two of the three phases."""
    phases = [(100, 200), (200, 400), (400, 100)]
    row = rate_row("name", "what", phases, "Raft")
    assert row.ratio == Ratio(0.5, "Raft", 200)
