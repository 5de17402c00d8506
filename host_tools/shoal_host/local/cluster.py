"""Runs the nodes of one cluster as child processes, and kills, pauses and restarts them on request."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Sequence
from typing import Any, Final

from shoal.base.futures import cancel_and_wait
from shoal.errors import Unavailable
from shoal_host.local.children import poll
from shoal_host.local.cluster_layout import Options, Place, cluster_options
from shoal_host.local.node import READY_S, STOP_S, LocalNode, ProcessExited, info_of, start_node
from shoal_host.local.own_token import OWN_NAME, OwnToken
from shoal_host.terminal.output import note

_POLL_S: Final = 0.1


class LocalCluster:
    """The nodes of one cluster. A node that exits unexpectedly stays down until it is restarted."""

    def __init__(
        self, places: Sequence[Place], on_output: Callable[[str], None], options: Options = cluster_options
    ) -> None:
        self.places = places
        self._on_output = on_output
        self._options = options
        given = os.environ.get("SHOAL_TOKEN")
        self._tokens = [OwnToken(p.data_dir, given, f"{OWN_NAME}, {p.node_id}") for p in places]
        self._watching: dict[int, asyncio.Task[None]] = {}
        self.nodes: dict[int, LocalNode] = {}

    async def start(self) -> None:
        """Start all nodes concurrently, and wait until they are ready. Raises ProcessExited or Unavailable."""
        numbers = range(len(self.places))
        starting = [asyncio.create_task(self._start(number)) for number in numbers]
        try:
            for started in asyncio.as_completed(starting):
                await started
        except BaseException:
            await cancel_and_wait(*starting)
            raise

    async def leader(self) -> str | None:
        """Return the leader's node id, or None if no responding node claims to be the leader."""
        return _leader_id(await self._infos())

    async def until_leader_elected(self) -> str:
        """Return the leader's id once there is a leader and every node lists its stores. Raises Unavailable."""
        try:
            return await asyncio.wait_for(poll(self._leader_when_ready, _POLL_S), READY_S)
        except TimeoutError:
            raise Unavailable(
                f"the nodes elected no leader within {READY_S:g} s; --logs shows their logs"
            ) from None

    async def _leader_when_ready(self) -> str | None:
        infos = await self._infos()
        # Wait until every node lists its stores. Skip this check if tokens are in use, because a token limited to
        # certain streams cannot list stores. Nodes with tokens have run before, so their stores already exist.
        limited = any(token.text for token in self._tokens)
        return _leader_id(infos) if all(info and (info["stores"] or limited) for info in infos) else None

    async def _infos(self) -> list[dict[str, Any] | None]:
        running = [node for node in self.nodes.values() if node.child.running]
        return await asyncio.gather(*map(info_of, running))

    async def stop(self) -> None:
        """Stop all nodes, including paused ones, and revoke the tokens that were created for them."""
        for task in self._watching.values():
            task.cancel()
        for node in self.nodes.values():
            node.child.send_signal(signal.SIGCONT)
        await asyncio.gather(*(node.child.stop(STOP_S) for node in self.nodes.values()))
        for token in self._tokens:
            await asyncio.to_thread(token.revoke)

    def kill_all(self) -> None:
        """Send SIGKILL to all nodes."""
        for task in self._watching.values():
            task.cancel()
        for node in self.nodes.values():
            node.child.kill()

    async def kill(self, number: int) -> None:
        """Kill the running node with the zero-based index `number`, and wait until it has exited."""
        self._watching.pop(number).cancel()
        self.nodes[number].child.kill()
        await self.nodes[number].child.ended()

    async def restart(self, number: int) -> None:
        """Start a stopped node. Do not wait until it is ready, since there may be no quorum. Raises ShoalError."""
        await self._start(number, wait_ready=False)

    async def _start(self, number: int, *, wait_ready: bool = True) -> None:
        place = self.places[number]
        token = self._tokens[number]
        options = self._options(place, self.places)
        node = await start_node(
            place.data_dir,
            place.listen,
            token,
            self._on_output,
            name=place.node_id,
            options=options,
            wait_ready=wait_ready,
        )
        self.nodes[number] = node
        self._watching[number] = asyncio.create_task(self._watch(node))

    async def _watch(self, node: LocalNode) -> None:
        code = await node.child.ended()
        note(f"shoal: {ProcessExited(node.child, code)}\nthe other nodes continue")


def leader_index(infos: Sequence[dict[str, Any] | None]) -> int | None:
    """Return the index in `infos` of the leader with the highest term, or None if no node claims to lead."""
    nodes = {number: info["node"] for number, info in enumerate(infos) if info}
    leaders = [(node["term"], number) for number, node in nodes.items() if node["role"] == "leader"]
    return max(leaders)[1] if leaders else None


def _leader_id(infos: Sequence[Any]) -> str | None:
    number = leader_index(infos)
    return None if number is None else str(infos[number]["node"]["node_id"])
