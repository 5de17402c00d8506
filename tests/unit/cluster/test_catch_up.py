"""Tests for sending and receiving a Raft snapshot. After a failure, the node retries or reports the error."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from random import Random
from types import SimpleNamespace
from typing import Any

import apsw
import pytest

from shoal.base.jobs import Failures
from shoal.cluster import catch_up
from shoal.cluster.catch_up import AskCopy, CatchUp, CopyEnded
from shoal.errors import DiskFull
from tests.support.fakes.inline_worker import InlineWorker

NO_FORKS: Any = None
"""No chunk is sent in these tests, so nothing asks for the bounds of terms."""


class Receiver:
    """A fake lagging node with only the parts that `CatchUp` uses."""

    def __init__(self, make_importer: Callable[[], Any]) -> None:
        self.failures: list[BaseException] = []
        self.tries = 0
        self._make = make_importer
        node: Any = SimpleNamespace(
            make_importer=self._try,
            dependencies=SimpleNamespace(workers=lambda *_: InlineWorker(asyncio.get_running_loop())),
            random=Random(1),
            install=None,
            fail=self.failures.append,
        )
        self.copies = CatchUp(node, NO_FORKS, lambda *_: True, lambda: None)

    def _try(self) -> Any:
        self.tries += 1
        return self._make()


async def turns() -> None:
    for _ in range(8):
        await asyncio.sleep(0)


def raising(error: Exception) -> Callable[[], Any]:
    def make() -> Any:
        raise error

    return make


@pytest.mark.parametrize("error", [apsw.SQLError("no such table"), ZeroDivisionError("a defect")])
async def test_an_unexpected_error_stops_the_node_and_not_only_the_copy(error: Exception) -> None:
    receiver = Receiver(raising(error))
    receiver.copies.fetch("leader")
    await turns()
    assert receiver.failures == [error]


async def test_a_copy_is_retried_after_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catch_up, "RETRY_S", 0)
    receiver = Receiver(raising(DiskFull("full")))
    for count in (1, 2):
        receiver.copies.fetch("leader")
        await turns()
        assert (receiver.tries, receiver.failures) == (count, [])


async def test_a_sender_reports_a_database_failure() -> None:
    def breaks() -> None:
        raise apsw.IOError("disk I/O error")

    sent: list[Any] = []
    node: Any = SimpleNamespace(
        make_exporter=lambda: SimpleNamespace(close=lambda: None),
        workplace=SimpleNamespace(failures=Failures()),
        replica=SimpleNamespace(require_stores=breaks),
        dependencies=SimpleNamespace(workers=lambda *_: InlineWorker(asyncio.get_running_loop())),
    )
    copies = CatchUp(
        node, NO_FORKS, lambda node_id, message: sent.append((node_id, message)) or True, lambda: None
    )
    copies.receive("n2", AskCopy(7, b""))
    await turns()
    assert sent == [("n2", CopyEnded(7, "the sender failed: disk I/O error"))]
    assert "disk I/O error" in str(*node.workplace.failures.findings(names=True))


def test_the_pause_after_a_large_chunk_is_shorter_than_the_receivers_timeout() -> None:
    """With a longer pause, the receiver of the snapshot would time out and request the same data repeatedly."""
    assert catch_up.pause_s(catch_up.RATE_BYTES_S) == 1
    assert catch_up.pause_s(512 * 1024 * 1024) < catch_up.SILENCE_S
