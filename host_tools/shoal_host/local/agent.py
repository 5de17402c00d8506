"""Runs the board agent next to a node that `shoal up` started, and prints the readings that the agent appends.

If the node starts to require access tokens, this module creates a token that it shares with the agent.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from typing import Final

from shoal.errors import ConfigError, OtherHistory, ShoalError, Unauthorized
from shoal.types import CaughtUp, Event, EventFilter
from shoal_host.local.children import Child
from shoal_host.local.node import STOP_S, LocalNode, ProcessExited, wait_token_accepted
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_status
from shoal_host.terminal.reading_line import reading_line

_MEASURED: Final = "board_measured"
_RETENTION_S: Final = 30
_RETRY_S: Final = 2


class LocalAgent:
    """The board agent process for `node`. The agent is also given the URLs of the cluster's other nodes."""

    def __init__(self, node: LocalNode, interval_s: float, on_output: Callable[[str], None]) -> None:
        self._node = node
        self._interval_s = interval_s
        self._on_output = on_output
        self._used_token: str | None = None
        self._child: Child | None = None

    async def start(self) -> None:
        """Start the agent process, and pass it the node's current access token."""
        self._used_token = self._node.token.text
        if self._used_token is not None:
            await self._set_retention()
        self._child = await self._spawn(self._used_token, "--interval", f"{self._interval_s:g}")

    async def _set_retention(self) -> None:
        """Set the agent's default retention policy, which needs more rights than the agent's token has."""
        admin = self._node.token.for_admin()
        child = None
        try:
            await asyncio.to_thread(admin.renew)
            async with asyncio.timeout(_RETENTION_S):
                await wait_token_accepted(replace(self._node, token=admin))
                child = await self._spawn(admin.text, "--retention-only")
                if await child.ended():
                    note(f"shoal: {one_line(' '.join(child.last_lines))}")
        except TimeoutError:
            note("shoal: the agent's retention policy could not be set in time; the next start tries again")
        finally:
            await asyncio.to_thread(admin.revoke)
            if child is not None:
                await child.stop(STOP_S)

    async def _spawn(self, token: str | None, *options: str) -> Child:
        urls = " ".join((self._node.url, *self._node.others))
        return await Child.start(
            "board agent",
            ["-m", "shoal_device.agent", "--url", urls, "--node", self._node.node_id, *options],
            environ=dict(os.environ) | ({"SHOAL_TOKEN": token} if token else {}),
            on_output=self._on_output,
        )

    async def supervise(self) -> None:
        """Wait for the agent to exit, and report the exit.

        If the node has started to require access tokens, restart the agent with a token instead.
        """
        while self._child is not None:
            code = await self._child.ended()
            if not await _renewed(self._node, self._used_token):
                note(
                    f"shoal: {ProcessExited(self._child, code)}\n{self._node.node_id} continues without the agent"
                )
                return
            note("shoal: the node now requires tokens; the agent continues with its own token")
            await self.start()

    async def stop(self) -> None:
        """Stop the agent gracefully, which lets it append its remaining readings."""
        if self._child is not None:
            await self._child.stop(STOP_S)

    def kill(self) -> None:
        """Send SIGKILL to the agent."""
        if self._child is not None:
            self._child.kill()


async def show_readings(node: LocalNode) -> None:
    """Print a line for each measurement that the agent records.

    This outlasts any outage of the nodes. After another error, it prints the error and returns.
    """
    after: int | None = None
    while True:
        used = node.token.text
        try:
            async for item in _readings(node, after):
                after = item.position
                if not isinstance(item, CaughtUp) and item.event_type == _MEASURED:
                    print_status(one_line(reading_line(item)))
        except OtherHistory as error:
            note(f"shoal: connecting again, because the store has changed: {one_line(str(error))}")
            after = None
            await asyncio.sleep(_RETRY_S)
        except ShoalError as error:
            if error.retryable:
                note(f"shoal: waiting for more readings: {one_line(str(error))}")
                await asyncio.sleep(_RETRY_S)
            elif not isinstance(error, Unauthorized) or not await _renewed(node, used):
                note(f"shoal: readings cannot be shown: {one_line(str(error))}")
                return


async def _readings(node: LocalNode, after: int | None) -> AsyncIterator[Event | CaughtUp]:
    import shoal

    name = os.environ.get("SHOAL_STORE") or "main"
    async with shoal.connect(node.url, *node.others, store=name, token=node.token.text) as store:
        async for item in store.streams.tail(
            EventFilter(), after, f"board-{node.node_id}", allow_removed=True
        ):
            yield item


async def _renewed(node: LocalNode, used: str | None) -> bool:
    """Create an access token if the node requires one.

    Returns whether `node.token` now differs from `used`, the token that the caller last tried.
    """
    try:
        node.token.renew()
    except ConfigError as error:
        note(f"shoal: {one_line(str(error))}")
    if node.token.text == used:
        return False
    await wait_token_accepted(node)
    return True
