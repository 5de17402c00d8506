"""The lab reports a node that says that it was removed, unless the lab has removed it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

from shoal_host.lab.recorder import ViolationRecord
from shoal_host.lab.replacement import watch_removals
from tests.support.fixtures.lab import CountingRecorder


class FakeNode:
    def __init__(self, node_id: str, *, says_removed: bool | None, removed: bool = False) -> None:
        self.node_id = node_id
        self.removed = removed
        self._view = None if says_removed is None else {"removed": says_removed, "status": "wipe me"}

    async def get_json(self, _path: str) -> dict[str, Any] | None:
        return self._view


async def test_only_a_wrong_report_of_a_removal_is_a_violation(tmp_path: Path) -> None:
    nodes: Any = [
        FakeNode("healthy", says_removed=False),
        FakeNode("down", says_removed=None),
        FakeNode("removed", says_removed=True, removed=True),
        FakeNode("mistaken", says_removed=True),
    ]
    with CountingRecorder(tmp_path / "history", 1) as recorder:
        watching = asyncio.create_task(watch_removals(nodes, recorder))
        await recorder.enough.wait()
        watching.cancel()
        await asyncio.wait({watching})
    assert recorder.lines == [ViolationRecord("mistaken is a member, but says: wipe me")]
