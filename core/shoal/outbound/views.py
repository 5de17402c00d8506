"""The data about other systems that is sent to API clients. It contains no secrets."""

from __future__ import annotations

import msgspec


class TargetResult(msgspec.Struct, frozen=True):
    """The result for one target. `target` is its URL with secrets hidden, and `error` is null on success."""

    target: str
    error: str | None
