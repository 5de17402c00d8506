"""Compares the append throughput of shoal, etcd and NATS, with 64 writers and three nodes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any, Final

from shoal.base.extras import install_command
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import WRITERS, Load, load_details, run_load
from shoal_host.bench.harness.processes import call
from shoal_host.bench.harness.rows import Row, compared
from shoal_host.bench.scenarios.cluster import etcd, nats, shoal_nodes
from shoal_host.local.nats_servers import find_server

_NATS: Final = "NATS JetStream R3, sync always"
_LOADS: Final[dict[str, tuple[str, Callable[..., Any], int]]] = {
    "http": ("shoal", run_load, WRITERS),
    "nats": ("nats", nats.run_load, WRITERS),
    "connect": ("shoal", shoal_nodes.run_connect, WRITERS),
    "etcd": ("etcd", etcd.run_load, WRITERS),
    "connect-shared": ("shoal", shoal_nodes.run_connect, 1),
    "nats-shared": ("nats", nats.run_load, 1),
}
"""Maps each workload to the system under test, the function that generates the load, and its connection count."""
_ROWS: Final = (
    ("cluster-http", "HTTP to any node, 64 keep-alive connections", "http", "nats"),
    ("cluster-connect", "shoal.connect, 64 clients, each given one node", "connect", "nats"),
    ("cluster-connect-shared", "64 tasks on one shoal.connect", "connect-shared", "nats-shared"),
    ("cluster-http-etcd", "HTTP to any node, 64 keep-alive connections", "http", "etcd"),
    ("cluster-connect-etcd", "shoal.connect, 64 clients, each given one node", "connect", "etcd"),
)
_RIVALS: Final = {
    "nats": (f"{_NATS}, 64 clients of nats-py", install_command("bench")),
    "nats-shared": (f"{_NATS}, 64 tasks on one nats-py", install_command("bench")),
    "etcd": ("etcd, three members, 64 clients of aetcd", "apt install etcd-server"),
}


async def appends(bench: Bench) -> list[Row]:
    """Measure durable single-event appends, with one append in flight per writer."""
    found: dict[str, list[Load]] = {}
    seconds = bench.sizes.phase_s
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(bench.scratch("rivals"))
        where = await shoal_nodes.places(directory)
        await stack.enter_async_context(shoal_nodes.running_cluster(where))
        ports = {"shoal": shoal_nodes.ports_of(where)}
        for name, binary, start in (
            ("etcd", etcd.binary(), etcd.servers),
            ("nats", find_server(), nats.servers),
        ):
            if binary is not None:
                ports[name] = await stack.enter_async_context(start(bench))
        await call(Load, run_load, ports["shoal"], WRITERS, seconds / 2, "warm")
        for phase in range(bench.sizes.phases):
            for name, (servers, job, connections) in _LOADS.items():
                if servers in ports:
                    # Start with a different node in each phase. Otherwise a one-connection run might always use the
                    # leader of one system and a follower of another, which is unfair.
                    turned = ports[servers][phase:] + ports[servers][:phase]
                    done = await call(Load, job, turned, connections, seconds, f"{name}-{phase}")
                    found.setdefault(name, []).append(done)
    return rows(found)


def rows(found: dict[str, list[Load]]) -> list[Row]:
    """Build the report's rows. Each row compares shoal with another product under the same workload."""
    made = []
    for name, what, ours, theirs in _ROWS:
        against, advice = _RIVALS[theirs]
        if theirs not in found:
            made.append(Row(name, what, problem=f"the server to compare with is not installed; {advice}"))
            continue
        pairs = [(one.rate, other.rate) for one, other in zip(found[ours], found[theirs], strict=True)]
        details = load_details(found[ours]) | {"baseline": load_details(found[theirs])}
        made.append(compared(name, f"three nodes, {what}", "events/s", pairs, against, **details))
    return made
