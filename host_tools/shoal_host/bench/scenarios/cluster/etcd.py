"""A three-node etcd cluster on loopback, using Debian's `etcd-server` and the asyncio client `aetcd`.

The better-known client `etcd3` fails to import with current protobuf. To match shoal's expected-version check, each
append is a transaction that requires its key to be new. Like shoal, etcd syncs to disk before it responds.
"""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from typing import Any, Final

from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.load import Load, drive
from shoal_host.bench.harness.processes import on_best_loop, program
from shoal_host.bench.harness.workload import Append, payload_json
from shoal_host.local.cluster_layout import free_ports

NODES: Final = 3
_READY_S: Final = 20
_OWN_CHANNEL: Final = {"grpc.use_local_subchannel_pool": 1}
"""Gives each client its own connection. By default, gRPC shares connections within a process."""


def binary() -> str | None:
    """Return the path of the etcd binary, or None if etcd is not installed."""
    return shutil.which("etcd")


@asynccontextmanager
async def servers(bench: Bench) -> AsyncIterator[list[int]]:
    """Run three members, and yield their client ports. Raises JobFailed."""
    ports = free_ports(2 * NODES)
    clients = ports[:NODES]
    peers = ports[NODES:]
    everyone = ",".join(f"e{number}=http://127.0.0.1:{port}" for number, port in enumerate(peers))
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(bench.scratch("etcd"))
        for number, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            command = [binary() or "etcd", "--name", f"e{number}", "--data-dir", f"{directory}/e{number}"]
            for option in ("--listen-client-urls", "--advertise-client-urls"):
                command += [option, f"http://127.0.0.1:{client}"]
            for option in ("--listen-peer-urls", "--initial-advertise-peer-urls"):
                command += [option, f"http://127.0.0.1:{peer}"]
            command += ["--initial-cluster", everyone, "--logger", "zap", "--log-level", "error"]
            await stack.enter_async_context(program(command, peer, directory / f"e{number}.log"))
        yield clients


@on_best_loop
async def run_load(ports: list[int], connections: int, seconds: float, prefix: str) -> Load:
    """Generate append load on etcd, with one stream per client. Runs in a child process."""
    import aetcd

    async with AsyncExitStack() as stack:
        appends = []
        for number in range(connections):
            port = ports[number % len(ports)]
            client = aetcd.Client("127.0.0.1", port, timeout=_READY_S, options=_OWN_CHANNEL)
            await stack.enter_async_context(client)
            appends.append(_writer(client, f"{prefix}-{number}"))
        return await drive(appends, seconds)


def _writer(client: Any, stream_id: str) -> Append:
    numbers = count()

    async def append() -> None:
        number = next(numbers)
        key = f"{stream_id}/{number:012}".encode()
        is_new = client.transactions.version(key) == 0
        done, _ = await client.transaction([is_new], [client.transactions.put(key, payload_json(number))], [])
        if not done:
            raise RuntimeError(f"etcd has {key!r} already")

    return append
