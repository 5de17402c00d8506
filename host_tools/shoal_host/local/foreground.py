"""Keeps child processes running until Ctrl-C, and then stops them in the reverse order of their start."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from typing import Any

from shoal.base.futures import BackgroundTasks
from shoal.base.portable.signals import on_signal
from shoal.system.safe_output import flush_or_discard
from shoal_host.local.agent import LocalAgent
from shoal_host.local.node import LocalNode
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note
from shoal_host.terminal.signals import ending_signals


class Foreground:
    """The processes and tasks of one `shoal up`. The first signal stops the processes, and a second one kills them."""

    def __init__(self) -> None:
        self.tasks = BackgroundTasks(
            lambda error: note(one_line(f"shoal: a background task failed: {error!r}"))
        )
        self._stops = AsyncExitStack()
        self._kills: list[Callable[[], None]] = []
        self._stopping = False

    def add(self, stop: Callable[[], Awaitable[None]], kill: Callable[[], None] = lambda: None) -> None:
        """Register how to stop something gracefully, and how to kill it."""
        self._stops.push_async_callback(stop)
        self._kills.append(kill)

    async def start_agent(self, node: LocalNode, interval_s: float, on_output: Callable[[str], None]) -> None:
        """Start the board agent. It is stopped before the nodes, so that it can append its remaining readings."""
        agent = LocalAgent(node, interval_s, on_output)
        self.add(agent.stop, agent.kill)
        await agent.start()
        self.tasks.start(agent.supervise())

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        """Run `main` until it ends or a signal cancels it, and then stop everything. Raises the error of `main`."""
        try:
            asyncio.run(self._run(main))
        finally:
            flush_or_discard()

    async def _run(self, main: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(main)
        for number in ending_signals():
            on_signal(number, lambda: self._on_signal(task))
        async with self._stops:
            await asyncio.wait([task])
            self._stopping = True
            await self.tasks.close()
        if not task.cancelled():
            task.result()

    def _on_signal(self, main: asyncio.Task[None]) -> None:
        if self._stopping:
            for kill in self._kills:
                kill()
        else:
            self._stopping = True
            main.cancel()
