"""Uses iproute2 to create and remove a network namespace per node and a bridge between them. Needs root.

To cut a link in one direction, a node is given a wrong MAC address for its peer (ip-neighbour(8)), which needs no
kernel module. A delay needs `netem` (tc-netem(8)). Namespaces and links are named after the lab's process id, so that
the next run can find and remove the leftovers of a killed run.
"""

from __future__ import annotations

import asyncio
import os
import re
import shutil
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Iterable
from typing import Final

import psutil

from shoal_host.terminal.exits import Failure

_UNUSED_MAC: Final = "02:00:00:00:00:00"
_NET: Final = "198.18"
"""The prefix of the lab's IP addresses. RFC 2544 reserves it for benchmarks, so no real network uses it."""
_NAMESPACE: Final = re.compile(r"shoal-lab-(\d+)-\d+")
_LINK: Final = re.compile(r"shl(\d+)(?:b|n\d+)")
"""Matches the name of a lab's bridge, `shl<pid>b`, or of a node's link, `shl<pid>n<node>`."""


class Namespaces:
    """A `Network` with one namespace per node. Node addresses start at 198.18.X.2; the lab uses 198.18.X.1."""

    name = "namespaces"

    def __init__(self, nodes: int, pid: int | None = None) -> None:
        self._nodes = nodes
        self._pid = os.getpid() if pid is None else pid
        self._net = f"{_NET}.{self._pid % 256}"
        self._cuts: set[tuple[int, int]] = set()
        self._delayed: set[int] = set()

    def host(self, node: int) -> str:
        return f"{self._net}.{node + 2}"

    def node_options(self, node: int) -> list[str]:
        return ["--namespace", self._namespace(node)]

    async def start(self) -> None:
        await remove_leftovers()
        bridge = f"shl{self._pid}b"
        try:
            await _run("ip", "link", "add", bridge, "type", "bridge")
            await _run("ip", "address", "add", f"{self._net}.1/24", "dev", bridge)
            await _run("ip", "link", "set", bridge, "up")
            for node in range(self._nodes):
                await self._add(node, bridge)
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        await _remove(self._pid)

    async def cut(self, source: int, target: int) -> None:
        self._cuts.add((source, target))
        await self._ip_in_namespace(
            source,
            "neigh",
            "replace",
            self.host(target),
            "lladdr",
            _UNUSED_MAC,
            "nud",
            "permanent",
            "dev",
            "eth0",
        )

    async def delay(self, node: int, delay_ms: int) -> None:
        self._delayed.add(node)
        await _netem("add", self._namespace(node), delay_ms)

    async def heal(self) -> None:
        for source, target in self._cuts:
            await self._ip_in_namespace(source, "neigh", "del", self.host(target), "dev", "eth0")
        for node in self._delayed:
            await _netem("del", self._namespace(node), 0)
        self._cuts.clear()
        self._delayed.clear()

    def _namespace(self, node: int) -> str:
        return f"shoal-lab-{self._pid}-{node}"

    async def _ip_in_namespace(self, node: int, *arguments: str) -> None:
        await _run("ip", "-n", self._namespace(node), *arguments)

    async def _add(self, node: int, bridge: str) -> None:
        namespace = self._namespace(node)
        link = f"shl{self._pid}n{node}"
        await _run("ip", "netns", "add", namespace)
        await _run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", namespace)
        await _run("ip", "link", "set", link, "master", bridge, "up")
        await self._ip_in_namespace(node, "address", "add", f"{self.host(node)}/24", "dev", "eth0")
        await self._ip_in_namespace(node, "link", "set", "eth0", "up")
        await self._ip_in_namespace(node, "link", "set", "lo", "up")


async def why_unavailable(*, delays: bool) -> str:
    """Return why this process cannot create namespaces (or, with `delays`, delay packets), or "" if it can."""
    if os.geteuid() != 0:
        return "namespaces need root"
    if shutil.which("ip") is None or shutil.which("tc") is None:
        return "namespaces need iproute2 (Debian: apt install iproute2)"
    probe = f"shoal-lab-{os.getpid()}-0"
    try:
        await _run("ip", "netns", "add", probe)
        await _run("ip", "-n", probe, "link", "add", "br0", "type", "bridge")
        await _run("ip", "-n", probe, "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
        if delays:
            await _netem("add", probe, 1)
    except Failure as error:
        return error.detail
    finally:
        await _remove(os.getpid())
    return ""


async def remove_leftovers() -> None:
    """Remove the namespaces and links left behind by lab runs that were killed."""
    found = {
        int(match[1])
        for name in await _names()
        for match in [_NAMESPACE.fullmatch(name) or _LINK.fullmatch(name)]
        if match
    }
    for pid in found:
        if not psutil.pid_exists(pid):
            await _remove(pid)


async def _remove(pid: int) -> None:
    """Remove the namespaces and links of the lab with this process id."""
    for name in await _names():
        namespace = _NAMESPACE.fullmatch(name)
        link = _LINK.fullmatch(name)
        if namespace is not None and int(namespace[1]) == pid:
            await _output("ip", "netns", "del", name)
        elif link is not None and int(link[1]) == pid:
            await _output("ip", "link", "del", name)  # may fail if the link vanished with its namespace


async def _names() -> Iterable[str]:
    """Return the names of all network namespaces and links."""
    _, namespaces, _ = await _output("ip", "netns", "list")
    _, links, _ = await _output("ip", "-o", "link", "show")
    first = [line.split()[0] for line in namespaces.splitlines() if line.split()]
    return [*first, *(match[1] for match in re.finditer(r"^\d+: ([^:@\s]+)", links, re.MULTILINE))]


async def _netem(verb: str, namespace: str, delay_ms: int) -> None:
    how = ["netem", "delay", f"{delay_ms}ms"] if verb == "add" else []
    await _run("tc", "-n", namespace, "qdisc", verb, "dev", "eth0", "root", *how)


async def _run(*command: str) -> None:
    code, _, errors = await _output(*command)
    if code != 0:
        raise Failure(f"`{' '.join(command)}` failed: {errors.strip()}")


async def _output(*command: str) -> tuple[int, str, str]:
    process = await asyncio.create_subprocess_exec(*command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE)
    out, errors = await process.communicate()
    return process.returncode or 0, out.decode(errors="replace"), errors.decode(errors="replace")
