"""Shortens the waits of nodes in JetStream mode."""

from __future__ import annotations

from collections.abc import Iterator

import pytest


@pytest.fixture(scope="module", autouse=True)
def _short_roll_call() -> Iterator[None]:
    pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("shoal.jetstream.service.ROLL_CALL_MS", 20)
        yield


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the nodes repeat all their checks many times a second."""
    for name, value in {
        "cluster.token_sync.POLL_S": 0.05,
        "jetstream.copies.POLL_S": 0.05,
        "jetstream.copies.RETRY_S": 0.2,
        "jetstream.driver.CHECK_S": 0.05,
        "jetstream.durability.STREAMS_INTERVAL_S": 0.1,
        "jetstream.identity.MISSING_MS": 200,
        "jetstream.service.START_S": 0,
        "jetstream.service.TICK_S": 0.1,
    }.items():
        monkeypatch.setattr(f"shoal.{name}", value)
