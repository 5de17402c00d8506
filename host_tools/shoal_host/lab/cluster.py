"""The lab's nodes: real processes that are killed, paused, and started again."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Self

import aiohttp

from shoal.client.problems import error_of
from shoal.errors import ShoalError, Unavailable
from shoal.security.tokens import TokenFile
from shoal_host.lab.faulty_files import DiskFaults, FaultFile
from shoal_host.lab.network import Network
from shoal_host.local.children import Child, poll
from shoal_host.local.cluster import leader_index
from shoal_host.local.cluster_layout import Place, cluster_options, shoald_options
from shoal_host.local.nats_servers import NatsServers

READY_S: Final = 30.0
START_S: Final = 90.0
"""How long a node may take to start. One without data first receives the history, which grows throughout a run."""
_TIMEOUT: Final = aiohttp.ClientTimeout(total=1.0)
_CHANGE_TIMEOUT: Final = aiohttp.ClientTimeout(total=20.0)
_STOP_S: Final = 10.0
_LAB_TOKEN: Final = "shoal lab"  # noqa: S105 - this is the token's name, not its secret

# Use small storage limits, so that even a short run has many journal segments, commits and database copies.
_STORAGE: Final = {
    "SHOAL_STORAGE_RESERVE_BYTES": str(1024 * 1024),
    "SHOAL_STORAGE_COMMIT_ROWS": "500",
    "SHOAL_NATS_COPY_AFTER_BYTES": str(128 * 1024),
}
_SMALL_SEGMENTS: Final = {"SHOAL_STORAGE_SEGMENT_BYTES": str(128 * 1024)}
_COPYING: Final = re.compile("copying the databases from|downloading the databases")


class LabNode:
    """One node's process. The callback `died` is called if the process exits unexpectedly.

    A node that `keeps_journal` has segments of the default size, so its journal stays complete for some minutes.
    """

    def __init__(
        self,
        place: Place,
        options: Sequence[str],
        died: Callable[[str], None],
        session: aiohttp.ClientSession,
        *,
        keeps_journal: bool = False,
    ) -> None:
        self.place = place
        self.keeps_journal = keeps_journal
        self.removed = False
        """Whether the lab has asked the cluster to remove this member."""
        self.copied_databases = False
        """Whether the node has logged that it fetches a copy of the databases."""
        faults = place.data_dir.with_name(f"{place.node_id}.faults.json")
        self._disk = FaultFile(faults)
        self.token: str | None = None
        self.may_stop_when_full = False
        """Whether an exit because of a full disk is expected, and so is not reported to `died`."""
        self._options = ["--faults", str(faults), *options]
        self._died = died
        self._session = session
        self._child: Child | None = None
        self._watching: asyncio.Task[None] | None = None
        self._exit_expected = False
        self._log = place.data_dir.with_name(f"{place.node_id}.log")
        self._image = place.data_dir.with_name(f"{place.node_id}.image")
        """The copy of the data directory that `take_image` makes and `roll_back` puts back."""

    @property
    def node_id(self) -> str:
        """The node's name."""
        return self.place.node_id

    @property
    def url(self) -> str:
        """The node's URL for clients."""
        return self.place.url

    @property
    def headers(self) -> dict[str, str]:
        """The headers that a request to the node needs."""
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    @property
    def running(self) -> bool:
        """Whether the process exists, even if it is paused."""
        return self._child is not None and self._child.running

    async def start(self) -> None:
        """Start the process. Call `ready` to wait until it serves requests."""
        if self._watching is not None:
            # Wait until `_watch` has handled the old process's exit, because it reads the flags that are reset below.
            await self._watching
        if not self.place.listen.startswith("127.") and self.token is None:
            self.token = await asyncio.to_thread(TokenFile(self.place.data_dir).add, "admin", name=_LAB_TOKEN)
        self._exit_expected = self.may_stop_when_full = False
        self._child = await Child.start(
            self.node_id,
            ["-m", "shoal_host.lab.node", *self._options],
            environ=_environ(os.environ) | ({} if self.keeps_journal else _SMALL_SEGMENTS),
            on_output=self._write_log,
        )
        self._watching = asyncio.create_task(self._watch(self._child))

    async def ready(self) -> None:
        """Wait until the node is ready. Raises Unavailable."""
        try:
            await asyncio.wait_for(poll(self._is_ready), START_S)
        except TimeoutError:
            output = "; ".join(self._child.last_lines) if self._child is not None else ""
            raise Unavailable(
                f"{self.node_id} was not ready within {START_S:g} s; its last output: {output}"
            ) from None

    async def serves_reads(self) -> bool:
        """Return whether a linearizable read succeeds. Start the node first if it has stopped."""
        if not self.running:
            await self.start()
        return await self.get_json("/v1/events?limit=1&consistency=linearizable") is not None

    async def kill(self) -> None:
        """Send SIGKILL, and wait until the process has exited."""
        self._exit_expected = True
        if self._child is not None:
            self._child.kill()
            await self._child.ended()

    async def wipe(self) -> None:
        """Kill the node and delete its data directory."""
        await self.kill()
        await asyncio.to_thread(shutil.rmtree, self.place.data_dir)

    async def take_image(self) -> None:
        """Copy the data directory while the process is paused, as a hypervisor does."""
        self.pause()
        await asyncio.sleep(0.05)  # for the system calls that have begun
        await asyncio.to_thread(shutil.copytree, self.place.data_dir, self._image)
        self.resume()

    async def roll_back(self) -> None:
        """Kill the node, and replace its data directory with the image."""
        await self.wipe()
        await asyncio.to_thread(self._image.rename, self.place.data_dir)

    async def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the process does not exit."""
        self._exit_expected = True
        if self._child is not None:
            self.resume()
            await self._child.stop(_STOP_S)
        if self._watching is not None:
            await self._watching

    def pause(self) -> None:
        """Send SIGSTOP."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Send SIGCONT."""
        self._signal(signal.SIGCONT)

    async def set_disk_faults(self, faults: DiskFaults) -> None:
        """Set the faults that the node's disk simulates, replacing any previous faults."""
        await asyncio.to_thread(self._disk.set_faults, faults)

    async def get_json(self, path: str) -> dict[str, Any] | None:
        """GET `path` from the node, and return the response body, or None if the request fails."""
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self._session.get(self.url + path, headers=self.headers, timeout=_TIMEOUT) as response:
                if response.status == 200:
                    value: dict[str, Any] = await response.json()
                    return value
        return None

    async def send(self, method: str, path: str, body: Any = None) -> None:
        """Send a request that is not part of the checked history. Raises ShoalError."""
        try:
            async with self._session.request(
                method, self.url + path, json=body, headers=self.headers, timeout=_CHANGE_TIMEOUT
            ) as response:
                raw = await response.read()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise Unavailable(f"{self.node_id} did not respond: {error!r}", outcome="unknown") from error
        if response.status >= 400:
            raise error_of(response.status, raw)

    async def _is_ready(self) -> bool:
        return await self.get_json("/readyz") is not None

    async def _watch(self, child: Child) -> None:
        code = await child.ended()
        was_full = any(line.startswith("shoald: the disk is full") for line in child.last_lines)
        if not self._exit_expected and not (was_full and self.may_stop_when_full):
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            output = "; ".join(list(child.last_lines)[-3:])
            self._died(f"{self.node_id} exited unexpectedly ({how}); its last output: {output}")

    def _signal(self, number: signal.Signals) -> None:
        if self._child is not None:
            self._child.send_signal(number)

    def _write_log(self, line: str) -> None:
        self.copied_databases = self.copied_databases or _COPYING.search(line) is not None
        with self._log.open("a", encoding="utf-8") as file:
            file.write(line + "\n")


class LabCluster:
    """The lab's nodes, their network and their NATS servers, if any. `async with` starts and stops them.

    If `whole_journal` is set, the last node keeps its journal (see `LabNode`).
    """

    def __init__(
        self,
        places: Sequence[Place],
        network: Network,
        died: Callable[[str], None],
        nats: NatsServers | None = None,
        *,
        whole_journal: bool = False,
    ) -> None:
        self.nats = nats
        self._whole_journal = whole_journal
        self.servers = nats.servers if nats else []
        self._places = list(places)
        self._died = died
        self.network = network
        self.nodes: list[LabNode] = []
        self._terms: set[int] = set()
        self._session: aiohttp.ClientSession

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession()
        try:
            await self.network.start()
            for number, place in enumerate(self._places):
                keeps = self._whole_journal and place is self._places[-1]
                options = self._options(number)
                self.nodes.append(LabNode(place, options, self._died, self._session, keeps_journal=keeps))
                await self.nodes[-1].set_disk_faults(DiskFaults())
            await self.start_all()
            await self._agree_on_token()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Stop the nodes, then remove their network."""
        await asyncio.gather(*(node.stop() for node in self.nodes))
        for server in self.servers:
            server.kill()
        await self.network.close()
        await self._session.close()

    async def start_all(self) -> None:
        """Start stopped nodes, and wait until there is a leader and all nodes list their stores. Raises Unavailable."""
        if self.nats is not None:
            self.nats.start()
            await asyncio.to_thread(self.nats.wait_ready)
        for node in self.nodes:
            if not node.running:
                await node.start()
        await asyncio.gather(*(node.ready() for node in self.nodes))
        try:
            await asyncio.wait_for(poll(self._is_ready), READY_S)
        except TimeoutError:
            raise Unavailable(f"there is no leader {READY_S:g} s after all nodes were ready") from None

    async def _agree_on_token(self) -> None:
        """Wait until every node accepts the first node's token, which clients use for all. Raises Unavailable.

        Each node starts with a token of its own, and learns those of the others some time after it is ready.
        """
        for node in self.nodes:
            node.token = self.nodes[0].token
        await self.until_serving("the start")

    async def start_instead(self, old: LabNode, place: Place, *, keeps_journal: bool) -> LabNode:
        """Start an empty node at `place`, with the addresses of the dead node `old`. It forms no new cluster."""
        await old.stop()
        number = self.nodes.index(old)
        self._places[number] = place
        options = self._options(number)
        if not self.nats:
            options[options.index("--bootstrap-expect") + 1] = "0"
        new = LabNode(place, options, self._died, self._session, keeps_journal=keeps_journal)
        new.token = old.token  # the node learns the cluster's tokens when it catches up
        self.nodes[number] = new
        await new.set_disk_faults(DiskFaults())
        await new.start()
        return new

    async def prepare(self, method: str, path: str, body: Any = None) -> None:
        """Repeat a request until it succeeds, as a busy machine can cause an election. Raises Unavailable."""
        deadline_s = time.monotonic() + START_S
        while True:
            try:
                return await self.nodes[0].send(method, path, body)
            except ShoalError as error:
                if time.monotonic() >= deadline_s:
                    raise Unavailable(f"the stores of the run could not be prepared: {error}") from error
            await asyncio.sleep(0.25)

    async def _is_ready(self) -> bool:
        infos = await self.infos()
        return leader_index(infos) is not None and all(info and info["stores"] for info in infos)

    async def until_serving(self, since: str) -> None:
        """Wait until every node completes a linearizable read. Raises Unavailable.

        `since` names the preceding step, for the error message.
        """
        for node in self.nodes:
            try:
                await asyncio.wait_for(poll(node.serves_reads), READY_S)
            except TimeoutError:
                raise Unavailable(
                    f"{node.node_id} serves no read within {READY_S:g} s after {since}"
                ) from None

    async def leader(self) -> int | None:
        """Return the leader's index in `nodes`, or None if no node claims to be the leader."""
        return leader_index(await self.infos())

    async def term(self) -> int:
        """Return the highest term that any node reports."""
        return max((info["node"]["term"] for info in await self.infos() if info), default=0)

    def elections_since(self, term: int) -> int:
        """Return how many later terms `infos` has seen, so call that often. A candidate skips terms at random."""
        return sum(each > term for each in self._terms)

    async def infos(self) -> list[dict[str, Any] | None]:
        """Return each node's `/v1/info` response, with None for a node that does not respond."""
        infos = await asyncio.gather(*(node.get_json("/v1/info") for node in self.nodes))
        self._terms.update(info["node"]["term"] for info in infos if info)
        return infos

    def _options(self, number: int) -> list[str]:
        options = self.nats.node_options if self.nats else cluster_options
        return [
            *self.network.node_options(number),
            "--",
            *shoald_options(self._places[number], self._places, options),
        ]


def _environ(environ: Mapping[str, str]) -> dict[str, str]:
    """Return a node's environment: `environ` with all `SHOAL_` variables replaced by the lab's storage limits."""
    return {name: value for name, value in environ.items() if not name.startswith("SHOAL_")} | _STORAGE
