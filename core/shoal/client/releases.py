"""Refuses nodes whose release is too old for this client.

A release is recognised by the latest feature level that it supports, which a node states in `GET /v1/cluster`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from shoal.base.oldest_release import OLDEST_RELEASE, OLDEST_RUNNING
from shoal.errors import OutdatedNode

_ANY_RELEASE: Final = ContextVar("any_release", default=False)


@contextmanager
def any_release() -> Iterator[None]:
    """Accept nodes of every release within the block, which must only do what saves or updates an old node."""
    token = _ANY_RELEASE.set(True)
    try:
        yield
    finally:
        _ANY_RELEASE.reset(token)


def require_release(node: str, latest_level: int, version: str = "", **facts: Any) -> None:
    """Raise OutdatedNode if `node` is too old. `version` is its version of shoal, if that is known."""
    if latest_level < OLDEST_RUNNING and not _ANY_RELEASE.get():
        release = f"shoal {version}" if version else f"a release before {OLDEST_RELEASE}"
        raise OutdatedNode(
            f"{node} runs {release}, but clients and commands need a node of {OLDEST_RELEASE} or later: save its data "
            "with `shoal backup FILE`, and upgrade it (`shoal manual operate/upgrading`)",
            **facts,
        )
