"""Runs one round after another while the faults are injected, and finally records what `$retention` says."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from typing import Final

import msgspec

from shoal.base.futures import cancel_and_wait
from shoal.client import connect
from shoal.errors import StreamNotFound
from shoal.store.api import Store
from shoal_host.lab.cluster import LabNode
from shoal_host.lab.recorder import Line, Recorder
from shoal_host.lab.round_runner import LOSSES, PATIENCE_S, RoundRunner, patiently
from shoal_host.lab.rounds import LossRecord

FINISH_S: Final = 3 * PATIENCE_S
"""How long the last round may take after the faults. It waits twice for its subscription."""
_PREFIX: Final = "round"
_KEPT_EVENTS: Final = 5


class OrderedConsumer:
    """The rounds in `store`. `ended` is told if they cannot continue."""

    def __init__(
        self,
        nodes: Sequence[LabNode],
        store: str,
        seed: int,
        recorder: Recorder,
        ended: Callable[[str], None],
    ) -> None:
        self._connect = partial(connect, *(node.url for node in nodes), store=store, token=nodes[0].token)
        self._seed = seed
        self._recorder = recorder
        self._ended = ended
        self._healed = asyncio.Event()
        self._task: asyncio.Task[None]

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run rounds during the block, or until `finish`."""
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._report)
        try:
            yield
        finally:
            self._task.remove_done_callback(self._report)
            await cancel_and_wait(self._task)

    async def finish(self) -> None:
        """End the last round. Call this once all faults are healed."""
        self._healed.set()
        await asyncio.wait([self._task], timeout=FINISH_S)
        if not self._task.done():
            self._ended(f"the ordered consumer's calls were not served {FINISH_S:g} s after the faults")

    def _report(self, task: asyncio.Task[None]) -> None:
        if error := asyncio.CancelledError() if task.cancelled() else task.exception():
            self._ended(f"the ordered consumer ended with {error!r}")

    async def _run(self) -> None:
        async with self._connect() as store:
            await patiently(partial(store.retention.set, f"{_PREFIX}-*", max_count=_KEPT_EVENTS))
            lines: list[Line] = []
            for number in count(1):
                runner = RoundRunner(
                    store, f"{_PREFIX}-{number}", self._seed, self._healed, self._recorder.now_us
                )
                lines.append(await runner.run())
                if self._healed.is_set():
                    break
            # The losses are read last, because their records must survive every fault. A round is recorded only with
            # them, since it would otherwise seem to have lost events in silence.
            lines += await _read_losses(store)
            for line in lines:
                self._recorder.add(line)


async def _read_losses(store: Store) -> list[LossRecord]:
    try:
        events = await patiently(
            partial(store.streams.read, LOSSES, count=None, consistency="linearizable", allow_removed=True)
        )
    except StreamNotFound:
        return []
    return [
        msgspec.convert(event.data, LossRecord)
        for event in events
        if event.event_type == "unsettled-events-removed"
    ]
