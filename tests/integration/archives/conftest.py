"""Lets erasures run without their pauses."""

import pytest

from shoal.node import archive_erasure, erasure


@pytest.fixture(autouse=True)
def _quick_erasures(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GATHER_S", "POLL_S", "RETRY_S", "LAGGING_S"):
        monkeypatch.setattr(erasure, name, 0.02)
    monkeypatch.setattr(archive_erasure, "RETRY_S", 0.02)
