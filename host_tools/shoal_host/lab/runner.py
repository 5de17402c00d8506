"""One run of the lab, from an empty directory to a report."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, Literal

from shoal.errors import ConfigError, Unavailable
from shoal.security.certificates import Authority, make_ca
from shoal.security.identity import issue
from shoal_host.lab import namespaces
from shoal_host.lab.cluster import LabCluster
from shoal_host.lab.final import note_forks, read_final, read_subscriptions
from shoal_host.lab.guide_consumers import KINDS, GuideConsumers
from shoal_host.lab.injector import Injector
from shoal_host.lab.network import Network, Proxies
from shoal_host.lab.ordered_consumer import OrderedConsumer
from shoal_host.lab.programs import environ_for, running_program
from shoal_host.lab.recorder import FaultRecord, FinalEventRecord, Recorder, RunRecord, ViolationRecord
from shoal_host.lab.replacement import Replacer, watch_removals
from shoal_host.lab.report import Report, evaluate, has_acknowledged, how_it_ended
from shoal_host.lab.schedule import NONE, Episode, Kind, make_schedule
from shoal_host.lab.workload import Workload, drain_all
from shoal_host.local.cluster_layout import Place, free_ports
from shoal_host.local.nats_servers import NatsServers

HISTORY: Final = "history.ndjson"
CONSUMERS: Final = 2
PROGRAMS_START_S: Final = 6.0
"""How long the user's programs have to start and connect before the first fault."""
RECOVERY_S: Final = 30.0
"""How long the next fault waits for an acknowledged append. A member that has crashed may abstain for half of that."""
STORE: Final = "lab"
"""The store of the checked history. It leaves the store `main` to the user's programs."""
ORDERED_STORE: Final = "lab-ordered"
"""The store of the ordered consumer. Its events are removed, whereas those of `STORE` must all stay."""
_HTTP_PORT: Final = 4589
_PEER_PORT: Final = 4590

NetworkName = Literal["auto", "namespaces", "proxies"]


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one run."""

    nodes: int
    seconds: float
    seed: int
    kinds: tuple[Kind, ...]
    data_dir: Path
    network: NetworkName = "auto"
    clients: int = 8
    kinds_requested: bool = False
    """Whether the user chose `kinds` explicitly. If so, no kind of fault may be skipped."""
    jetstream: bool = False
    programs: tuple[str, ...] = ()
    """Shell commands that run while the faults are injected."""


async def run(plan: Plan, log: Callable[[str], None]) -> Report:
    """Run the plan and report progress to `log`. Raises ShoalError if the nodes or network cannot be set up."""
    if plan.jetstream and plan.network == "namespaces":
        raise ConfigError("--network", "--jetstream works only with --network proxies")
    nats = NatsServers.for_nodes(plan.data_dir) if plan.jetstream else None
    plan = await _without_unsupported_faults(plan, log)
    episodes = make_schedule(plan.seed, plan.nodes, plan.seconds, plan.kinds, jetstream=plan.jetstream)
    require_empty(plan.data_dir)
    authority = make_ca(f"local-{secrets.token_hex(4)}") if plan.nodes > 1 and nats is None else None
    network, places = await _assign_addresses(plan, nats, authority)
    path = plan.data_dir / HISTORY
    with Recorder(path) as recorder:
        recorder.add(
            RunRecord(plan.seed, plan.nodes, plan.seconds, plan.kinds, network.name, KINDS, plan.programs)
        )

        def died(what: str) -> None:
            log(what)
            recorder.add(ViolationRecord(what))

        log(f"starting {plan.nodes} node(s) on {network.name}, seed {plan.seed}, in {plan.data_dir}")
        # One node keeps its whole journal, so that a new node can catch up from the log and not only from a copy.
        whole_journal = authority is not None and "replace" in plan.kinds
        async with LabCluster(places, network, died, nats, whole_journal=whole_journal) as cluster:
            first_term = await cluster.term()
            elections = None
            watching = asyncio.gather(watch_removals(cluster.nodes, recorder), _watch(cluster, recorder))
            try:
                steps = _Run(plan, cluster, authority, recorder, log)
                await steps.prepare()
                async with steps.consumers.running(plan.data_dir / "consumers.log"), steps.ordered.running():
                    await steps.inject(episodes)
                    elections = cluster.elections_since(first_term)
                    await steps.finish()
            except Unavailable as error:  # a node that fails to recover is reported as a violation
                recorder.add(ViolationRecord(f"the run could not continue: {error}", fatal=True))
            finally:
                watching.cancel()
                with suppress(asyncio.CancelledError):
                    await watching
    log(f"checking {len(recorder.lines):,} lines of history")
    return evaluate(recorder.lines, elections=elections, history=str(path))


async def _watch(cluster: LabCluster, recorder: Recorder) -> None:
    """Let the cluster see each term, and look for forks. Runs until cancelled."""
    while True:
        await asyncio.gather(cluster.infos(), note_forks(cluster.nodes, recorder), asyncio.sleep(0.5))


class _Run:
    """The steps of a run whose nodes are ready. Each raises Unavailable if the run cannot continue."""

    def __init__(
        self,
        plan: Plan,
        cluster: LabCluster,
        authority: Authority | None,
        recorder: Recorder,
        log: Callable[[str], None],
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._recorder = recorder
        self._log = log
        self._replacer = Replacer(cluster, authority, recorder, self._log_with_time)
        self._injector = Injector(cluster, self._replacer, self._log_with_time)
        self.consumers = GuideConsumers(cluster.nodes, STORE, self._ended)
        self.ordered = OrderedConsumer(cluster.nodes, ORDERED_STORE, plan.seed, recorder, self._ended)

    def _log_with_time(self, what: str) -> None:
        self._log(f"{self._recorder.now_us() / 1e6:6.1f} s  {what}")

    def _ended(self, what: str, last_lines: Sequence[str] = ()) -> None:
        """Record that a consumer or a program has ended with an error."""
        self._log_with_time(what)
        last = self._injector.last
        when = f"the last fault was {last}" if last else "no fault had been injected"
        said = "".join(f"\n{line}" for line in last_lines)
        self._recorder.add(
            ViolationRecord(
                f"{what} at {self._recorder.now_us() / 1e6:.1f} s; {when}{said and '. Its last lines:'}{said}"
            )
        )

    def _program_ended(self, command: str, code: int, last_lines: list[str]) -> None:
        what = f"the program `{command}` ended with {how_it_ended(code)}"
        if code:
            self._ended(what, last_lines)
        else:
            self._log_with_time(what)

    async def prepare(self) -> None:
        """Create the stores."""
        for store in (STORE, ORDERED_STORE):
            await self._cluster.prepare("PUT", f"/v1/stores/{store}")
        if "replace" in self._plan.kinds:
            self._log("storing some megabytes of events, which new nodes will have to fetch")
            await self._replacer.write_past()
        await self._cluster.until_serving("the start")

    async def inject(self, episodes: Sequence[Episode]) -> None:
        """Inject each episode's faults in turn, while the clients and the user's programs run."""
        plan = self._plan
        nodes = self._cluster.nodes
        recorder = self._recorder
        workload = Workload(
            plan.clients,
            plan.seed,
            nodes,
            recorder,
            consumers=CONSUMERS,
            connected=plan.clients // 2,
            store=STORE,
        )
        async with AsyncExitStack() as running:
            for number, command in enumerate(plan.programs, 1):
                log = plan.data_dir / f"program-{number}.log"
                ended = partial(self._program_ended, command)
                await running.enter_async_context(
                    running_program(command, environ_for(nodes, os.environ), log, ended, recorder.add)
                )
            await running.enter_async_context(workload)
            begin_us = recorder.now_us()
            await asyncio.sleep(PROGRAMS_START_S if plan.programs else episodes[0].begin_s)
            await self._until_acknowledged(begin_us)
            # The time before the first fault gets its own row in the report, under the name "none".
            recorder.add(FaultRecord(NONE, "", (NONE,), begin_us, recorder.now_us(), recorder.now_us()))
            for episode in episodes:
                workload.check()
                await self._episode(episode)
            workload.check()

    async def _episode(self, episode: Episode) -> None:
        """Inject the faults of an episode and revert them. It lasts its full time even if it starts late."""
        recorder = self._recorder
        injector = self._injector
        begin_us = recorder.now_us()
        begin_s = time.monotonic()
        for seconds in episode.short_pauses_s:
            await injector.pause_leader(seconds)
        try:
            nodes = await injector.begin(episode.faults)
            if episode.faults[0].kind != "replace":  # a replacement is over when `begin` returns
                await asyncio.sleep(episode.hold_s)
        finally:
            end_us = recorder.now_us()
            await injector.end()
        rest_s = begin_s + episode.end_s - episode.begin_s - time.monotonic()
        await asyncio.sleep(max(rest_s, 1.0))
        await self._until_acknowledged(begin_us)
        kinds = tuple(fault.kind for fault in episode.faults)
        shown = " and ".join(map(str, episode.faults))
        recorder.add(FaultRecord(shown, " ".join(nodes), kinds, begin_us, end_us, recorder.now_us()))

    async def _until_acknowledged(self, since_us: int) -> None:
        """Give a slow machine time to acknowledge an append before the next fault. The report says if none came."""
        deadline_s = time.monotonic() + RECOVERY_S
        while not has_acknowledged(self._recorder.lines, since_us):
            if time.monotonic() > deadline_s:
                return
            await asyncio.sleep(0.1)

    async def finish(self) -> None:
        """Restart all nodes, and record their events and what the consumers have missed."""
        nodes = self._cluster.nodes
        recorder = self._recorder
        self._log("killing and restarting all nodes, then comparing their events")
        self._injector.last = "the final kill of all nodes"
        await _restart_all(self._cluster)
        await self.ordered.finish()
        final, found = await read_final(nodes, STORE)
        if self._plan.programs:
            for subscription in await read_subscriptions(nodes[0], {STORE, ORDERED_STORE}):
                recorder.add(subscription)
        self._log("waiting until the consumers have handled all events")
        try:
            await drain_all(self._plan.seed, nodes, recorder, STORE)
        except Unavailable as error:  # Record the failure, and continue with other checks.
            found.append(str(error))
        await note_forks(nodes, recorder)
        for what in found + await self.consumers.missed([event.position for event in final]):
            recorder.add(ViolationRecord(what))
        for event in final:
            recorder.add(FinalEventRecord(event))


async def _restart_all(cluster: LabCluster) -> None:
    """Kill all nodes at once and restart them, so that events that were held only in memory are lost.

    The final check then shows whether all acknowledged events were on disk. On JetStream, the NATS servers are killed
    too, and the first node loses its cache, so that its events must come from NATS.
    """
    for server in cluster.servers:
        server.kill()
    await asyncio.gather(*(node.kill() for node in cluster.nodes))
    if cluster.servers:
        await cluster.nodes[0].wipe()
    await cluster.start_all()


async def _assign_addresses(
    plan: Plan, nats: NatsServers | None, authority: Authority | None
) -> tuple[Network, list[Place]]:
    """Choose the kind of network, and assign each node its addresses and directories."""
    numbers = range(plan.nodes)
    node_ids = [f"n{number + 1}" for number in numbers]
    tls: dict[str, Path] = {}
    if authority is not None:
        for node_id in node_ids:
            tls[node_id] = plan.data_dir / "tls" / node_id
            await asyncio.to_thread(issue, authority, node_id, tls[node_id])
    if nats is None and await _has_namespaces(plan):
        network: Network = namespaces.Namespaces(plan.nodes)
        ports = [(_HTTP_PORT, _PEER_PORT)] * plan.nodes
    else:
        free = free_ports(2 * plan.nodes)
        ports = list(zip(free[::2], free[1::2], strict=True))
        servers = [f"127.0.0.1:{server.port}" for server in nats.servers] if nats else []
        network = Proxies([f"127.0.0.1:{peer}" for _, peer in ports], servers)
    places = [
        Place(
            node_id,
            f"{network.host(number)}:{ports[number][0]}",
            f"{network.host(number)}:{ports[number][1]}",
            plan.data_dir / node_id,
            tls.get(node_id),
        )
        for number, node_id in enumerate(node_ids)
    ]
    return network, places


async def _without_unsupported_faults(plan: Plan, log: Callable[[str], None]) -> Plan:
    """Return the plan without delay faults if it uses namespaces and the kernel lacks `netem`.

    If the user chose the kinds of faults explicitly, the plan is returned unchanged.
    """
    if plan.network != "namespaces" or plan.kinds_requested or "delay" not in plan.kinds:
        return plan
    # Leaving delays out is of no use if namespaces do not work at all, or if they work even with delays.
    if await namespaces.why_unavailable(delays=False) or not await namespaces.why_unavailable(delays=True):
        return plan
    log("delays are left out: this kernel has no netem; --network proxies supports delays")
    return replace(plan, kinds=tuple(kind for kind in plan.kinds if kind != "delay"))


async def _has_namespaces(plan: Plan) -> bool:
    """Return whether to use network namespaces. Raises ConfigError if they are requested but unavailable."""
    if plan.network == "proxies" or (plan.network == "auto" and plan.nodes == 1):
        return False
    reason = await namespaces.why_unavailable(delays="delay" in plan.kinds)
    if plan.network == "namespaces" and reason:
        raise ConfigError("--network", f"{reason}; use --network proxies instead")
    return not reason


def require_empty(data_dir: Path) -> None:
    """Create the directory. Raises ConfigError if it exists and is not empty."""
    data_dir.mkdir(parents=True, exist_ok=True)
    if any(data_dir.iterdir()):
        raise ConfigError("--data-dir", f"{data_dir} is not empty: choose an empty directory")
