"""Tests that creating a store fails if the open-file limit would stop the node from reopening it."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

from shoal.config import Config, HttpConfig
from shoal.errors import InvalidRequest
from shoal.node.node import Node
from shoal.storage.disk.files import FILES_PER_STORE, OTHER_FILES, allow_files, stores_that_fit


class Limit:
    """A fake resource limit, so that the tests do not change the limit of their own process."""

    def __init__(self, soft: int, hard: int) -> None:
        self.now = (soft, hard)

    def get(self, _which: int) -> tuple[int, int]:
        return self.now

    def set(self, _which: int, limits: tuple[int, int]) -> None:
        self.now = limits


def allowed(monkeypatch: pytest.MonkeyPatch, soft: int, hard: int) -> Limit:
    limit = Limit(soft, hard)
    monkeypatch.setattr(resource, "getrlimit", limit.get)
    monkeypatch.setattr(resource, "setrlimit", limit.set)
    return limit


@pytest.mark.parametrize(
    ("soft", "hard", "then"),
    [
        (1_024, 4_096, (2_000, 4_096)),
        (1_024, 1_500, (1_500, 1_500)),
        (1_024, resource.RLIM_INFINITY, (2_000, resource.RLIM_INFINITY)),
        (3_000, 4_096, (3_000, 4_096)),
        (resource.RLIM_INFINITY, resource.RLIM_INFINITY, (resource.RLIM_INFINITY,) * 2),
    ],
)
def test_the_soft_limit_is_raised_as_far_as_the_hard_limit_allows(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, then: tuple[int, int]
) -> None:
    limit = allowed(monkeypatch, soft, hard)
    assert allow_files(2_000) == (1_500 if hard == 1_500 else 2_000)
    assert limit.now == then


async def test_a_store_that_no_start_could_open_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = Config(data_dir=tmp_path, telemetry_handlers=(), http=HttpConfig(max_stores=1_000))
    async with await Node.open(config) as node:
        allowed(monkeypatch, OTHER_FILES + 3 * FILES_PER_STORE, 4_096)
        assert stores_that_fit() == 3
        for name in ("second", "third"):
            await node.create_store(name)
        with pytest.raises(InvalidRequest, match="ulimit"):
            await node.create_store("fourth")
        assert sorted(node.stores) == ["main", "second", "third"]
