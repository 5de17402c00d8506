"""Boards in network namespaces, which run a card's network script on a cable and a Wi-Fi.

A test calls `run_isolated`, which runs its scenario in new namespaces. The scenario's own process is the router.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path

import pytest

from shoal_host.image.sources import SOURCES
from tests.support import ROOT
from tests.support.waiting import containing, eventually_sync

SCRIPT = SOURCES / "overlay/usr/lib/shoal/network"
HOME, OTHER = "192.0.2", "198.51.100"
BEYOND = "203.0.113.1"
"""An address of the router that a board reaches only by a default route."""
_COUNT = "counter name sent"
_ISOLATED = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")


def run_isolated(scenario: Callable[..., None], folder: Path, *arguments: object) -> None:
    """Call `scenario(folder, *arguments)` in new namespaces, which end with all their processes."""
    # Root comes first, because the PATH of other users lacks some of the tools even where they are installed.
    if not shutil.which("unshare") or subprocess.run((*_ISOLATED, "true"), check=False).returncode:
        pytest.skip("a network namespace needs root")
    if not all(map(shutil.which, ("busybox", "dnsmasq", "ip", "nft"))):
        pytest.skip("install busybox, dnsmasq-base, iproute2 and nftables")
    call = json.dumps([scenario.__module__, scenario.__name__, str(folder), arguments])
    subprocess.run((*_ISOLATED, sys.executable, "-m", __name__, call), cwd=ROOT, check=True)


def sh(command: str) -> str:
    return subprocess.run(("/bin/sh", "-ec", command), stdout=subprocess.PIPE, text=True, check=True).stdout


def make_network(net: str, lease_s: int = 3_600) -> None:
    """Create the network `net`, whose router has the address that ends in 1, and the DHCP server of most homes."""
    sh(f"ip link add n{net} up address 02:00:00:00:00:01 type bridge mcast_snooping 0")
    sh(f"ip address add {net}.1/24 dev n{net}")
    options = (
        f"--no-daemon --conf-file= --port=0 --no-ping --leasefile-ro --bind-interfaces --interface=n{net}"
    )
    subprocess.Popen(("dnsmasq", *options.split(), f"--dhcp-range={net}.50,{net}.99,{lease_s}"))


def responds(address: str) -> bool:
    """Return whether a board's kernel responds at `address`, before TCP would send anything again."""
    with socket.socket() as probe:
        probe.settimeout(0.9)
        try:
            probe.connect((address, 9))
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
    raise AssertionError("no program should listen at that port")


class Link:
    """An interface of a board. Its other end, `port`, is plugged into the network `net`."""

    def __init__(self, board: str, name: str, net: str, folder: Path) -> None:
        self.board = board
        self.name = name
        self.net = net
        self.port = f"{board}-{name}"
        self._folder = folder
        self._log = folder / f"{self.port}.log"
        sh(f"ip link add {self.port} master n{net} type veth peer name {name} netns {board}")

    def start(self, static: str = "") -> str:
        """Connect the link, start the script as init does, and return the address."""
        self.plug()
        env = {"PATH": str(self._folder / "bin"), "interface": self.name}
        env |= {"address": f"{static}/24", "router": f"{self.net}.1"} if static else {}
        enter = (shutil.which("ip"), "netns", "exec", self.board)
        with self._log.open("ab") as log:
            self._script = subprocess.Popen((*enter, SCRIPT, "start"), env=env, stderr=log)
        eventually_sync(lambda: sh(f"ip -n {self.board} route show default dev {self.name}"))
        return self.addresses()[0]

    def addresses(self) -> list[str]:
        shown = json.loads(sh(f"ip -n {self.board} -json -4 address show {self.name}"))
        return [each["local"] for link in shown for each in link["addr_info"]]

    def plug(self) -> None:
        sh(f"ip link set {self.port} up")

    def pull(self) -> None:
        sh(f"ip link set {self.port} down")

    def renew_lease(self) -> int:
        """Make the DHCP client renew its lease, and return how many responses the router has sent to other links."""
        # The client's log cannot tell: under load, it sometimes misses a prompt response on the right link too.
        self._filter(output=f"oifname != {self.port} ip daddr {self.addresses()[0]} udp dport 68 {_COUNT}")
        before = self._log.stat().st_size
        self._script.send_signal(signal.SIGUSR1)
        eventually_sync(lambda: self._log.read_bytes()[before:], containing(b"obtained"))
        return self._take_count()

    def end_lease(self) -> None:
        """Make the DHCP client drop its lease and ask for another. A real one lasts for two minutes at least."""
        routes = partial(sh, f"ip -n {self.board} route show dev {self.name}")
        leased = routes().replace("linkdown", "").split()
        self._script.send_signal(signal.SIGUSR2)
        eventually_sync(lambda: routes().replace("linkdown", "").split() != leased)
        self._script.send_signal(signal.SIGUSR1)

    def lose_half(self) -> None:
        """Lose every second packet in each direction, and count what the board sends beyond a link's own upkeep."""
        sent, lose = f"iifname {self.port}", "numgen inc mod 2 0 drop"
        self._filter(
            prerouting=f"{sent} meta l4proto tcp {_COUNT}; {sent} arp operation reply {_COUNT}; {sent} {lose}",
            postrouting=f"oifname {self.port} {lose}",
        )

    def mend(self) -> int:
        """Lose no more packets, and return how many TCP packets and ARP replies the board has sent meanwhile."""
        return self._take_count()

    def _filter(self, **rules: str) -> None:
        """Apply nftables' rules at each named hook of the bridges, until `_take_count`."""
        chains = "".join(
            f"chain {hook} {{ type filter hook {hook} priority 0; {text}; }}; "
            for hook, text in rules.items()
        )
        sh(f"nft 'table bridge {self.port} {{ counter sent {{ }}; {chains}}}'")

    def _take_count(self) -> int:
        listed = json.loads(sh(f"nft --json list counter bridge {self.port} sent"))
        sh(f"nft delete table bridge {self.port}")
        return listed["nftables"][-1]["counter"]["packets"]


class Board:
    """A board whose cable leads to `HOME`. Linux finds the radio first, as it does before a USB adapter."""

    def __init__(self, name: str, folder: Path, wifi_net: str = HOME) -> None:
        self.name = name
        sh(f"ip netns add {name}; ip -n {name} link set lo up")
        self.wifi = Link(name, "wlan0", wifi_net, folder)
        self.cable = Link(name, "eth0", HOME, folder)

    def reaches(self, address: str) -> bool:
        ping = ("ip", "netns", "exec", self.name, "busybox", "ping", "-c", "1", "-W", "1", address)
        return subprocess.run(ping, stdout=subprocess.DEVNULL, check=False).returncode == 0

    def link_to(self, address: str) -> str:
        return json.loads(sh(f"ip -n {self.name} -json route get {address}"))[0]["dev"]


def _main(module: str, name: str, folder: str, arguments: list[object]) -> None:
    assert os.getpid() == 1, "a scenario changes mounts and interfaces, so it needs its own namespaces"
    (commands := Path(folder, "bin")).mkdir()
    sh(f"busybox --install -s '{commands}'")
    (commands / "iw").write_text(f"#!/bin/sh\necho \"$@\" >'{folder}/iw-arguments'\n")
    (commands / "iw").chmod(0o755)
    sh("mount -t sysfs sysfs /sys; mount -t tmpfs tmpfs /run; mkdir /run/shoal")
    sh(f"ip link set lo up; ip address add {BEYOND} dev lo")
    getattr(import_module(module), name)(Path(folder), *arguments)


if __name__ == "__main__":
    _main(*json.loads(sys.argv[1]))
