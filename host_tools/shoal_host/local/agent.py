"""The agent beside a board that `shoal up` started, and the lines that show what it measures.

A board asks for tokens as soon as there is a first one. Both then go on with a token that is made for them.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from typing import Final

from shoal.errors import ConfigError, ShoalError, Unauthorized
from shoal.types import CaughtUp, Event, EventFilter
from shoal_host.local.children import Child
from shoal_host.local.node import STOP_S, Died, LocalNode, until_admitted
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_status
from shoal_host.terminal.reading_line import reading_line

_MEASURED: Final = "board_measured"


class LocalAgent:
    """The board agent of `node`, which also writes to the `others` of its cluster."""

    def __init__(self, node: LocalNode, interval_s: float, heard: Callable[[str], None]) -> None:
        self._node = node
        self._interval_s = interval_s
        self._heard = heard
        self._shown: str | None = None
        self._child: Child | None = None

    async def start(self) -> None:
        """Start the agent with the current token."""
        self._shown = self._node.token.text
        urls = " ".join((self._node.url, *self._node.others))
        arguments = ["-m", "shoal_device.agent", "--url", urls, "--node", self._node.node_id]
        environ = dict(os.environ) | ({"SHOAL_TOKEN": self._shown} if self._shown else {})
        self._child = await Child.start(
            "board agent",
            [*arguments, "--interval", f"{self._interval_s:g}"],
            environ=environ,
            heard=self._heard,
        )

    async def keep(self) -> None:
        """Report an agent that ends, or restart it with a token if the board has begun to require one."""
        while self._child is not None:
            code = await self._child.ended()
            if not await _renewed(self._node, self._shown):
                note(f"shoal: {Died(self._child, code)}\n{self._node.node_id} goes on without it")
                return
            note("shoal: the board asks for tokens now; the agent goes on with one of its own")
            await self.start()

    async def stop(self) -> None:
        """Stop the agent, which first appends its remaining readings."""
        if self._child is not None:
            await self._child.stop(STOP_S)

    def kill(self) -> None:
        """SIGKILL."""
        if self._child is not None:
            self._child.kill()


async def show_readings(node: LocalNode) -> None:
    """A line per reading; an error is shown once and ends the showing, not the board."""
    after: int | None = None
    while True:
        shown = node.token.text
        try:
            async for item in _readings(node, after):
                after = item.position
                if not isinstance(item, CaughtUp) and item.event_type == _MEASURED:
                    print_status(one_line(reading_line(item)))
        except ShoalError as error:
            if not isinstance(error, Unauthorized) or not await _renewed(node, shown):
                note(f"shoal: readings cannot be shown: {one_line(str(error))}")
                return


async def _readings(node: LocalNode, after: int | None) -> AsyncIterator[Event | CaughtUp]:
    import shoal

    name = os.environ.get("SHOAL_STORE") or "main"
    async with shoal.connect(node.url, *node.others, store=name, token=node.token.text) as store:
        async for item in store.streams.tail(EventFilter(), after, f"board-{node.node_id}"):
            yield item


async def _renewed(node: LocalNode, shown: str | None) -> bool:
    """Whether a token other than `shown` is available, after creating one if the board requires it."""
    try:
        node.token.renew()
    except ConfigError as error:
        note(f"shoal: {one_line(str(error))}")
    if node.token.text == shown:
        return False
    await until_admitted(node)
    return True
