"""Turns off the HTTP fast path for appends, so that tests reach the ordinary path."""

from __future__ import annotations

import pytest


def disable_shortcut(patch: pytest.MonkeyPatch) -> None:
    async def decline(connections, *_):
        return connections.request_handler

    patch.setattr("shoal.http.protocol.connections.Connections.try_shortcut", decline)
