"""Boots Debian under systemd-nspawn. `make service-test` provides the system, and namespaces for mounts and network."""

import json
import os
import re
import socket
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support import ROOT
from tests.support.processes.emulated_board import patiently

BUILD = (ROOT / "build/service").resolve()
HOST = "192.0.2.1"
TUTORIAL = "start/raspberry-pi.md"


def host(script):
    subprocess.run(["bash", "-euc", script], check=True)


def make_network():
    assert not any(each.isup for each in psutil.net_if_stats().values()), "run this with `make service-test`"
    host(
        "mount -t tmpfs tmpfs /run; ip link set lo up; ip link add lan type bridge mcast_snooping 0;"
        f"ip address add {HOST}/24 dev lan; ip link set lan up; ip route add default dev lan"
    )


@contextmanager
def capturing(pattern):
    """Collect what matches `pattern` in the frames between the machines."""
    found, done = set(), threading.Event()

    def listen():
        while not done.is_set():
            with suppress(TimeoutError):
                frame, (interface, *_) = wire.recvfrom(1 << 17)
                found.update(re.findall(pattern, frame) if interface != "lo" else ())

    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) as wire:  # 3 means every protocol
        wire.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)  # SO_RCVBUFFORCE, so that a burst loses no frame
        wire.settimeout(0.2)
        (thread := threading.Thread(target=listen)).start()
        try:
            yield found
        finally:
            done.set()
            thread.join()


def _own_cgroups():
    """This process's control groups in the hierarchies that systemd uses."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    top = Path("/sys/fs/cgroup")
    mounts = (
        {"": top}
        if (top / "cgroup.procs").exists()
        else {"": top / "unified", "name=systemd": top / "systemd"}
    )
    return [mount / own[name].lstrip("/") for name, mount in mounts.items()]


def commands(page, heading):
    """The blocks of commands in a section of the manual."""
    text = (ROOT / "docs" / page).read_text()
    section = re.search(rf"(?ms)^##+ {re.escape(heading)}(.*?)(?=^## |\Z)", text)[1]
    return re.findall(r"(?ms)^```text\n(.*?)^```", section)


def plug_in_the_stick(pi):
    """Follow the tutorial, and return the key. A container has no block devices, so a directory stands in."""
    pi.run("sudo install -d -o shoal /srv/stick")
    steps = re.sub(r"UUID=\S+ (\S+) auto [^\"]+", r"/srv/stick \1 none bind", commands(TUTORIAL, "5.")[0])
    return pi.run(steps).split()[-1]


def backed_up(shoal):
    def last():
        return json.loads(shoal("status --json || true"))["backup"]  # an alarm is firing

    before = last()
    patiently(lambda: last() != before)


class Guest:
    """A machine whose user `pi` has sudo and a copy of the repository."""

    def __init__(self, name, number):
        self.name, self.address, self.root = name, f"192.0.2.{10 + number}", Path("/run/guests", name)
        self._cgroups = [each / f"shoal-{os.getpid()}-{name}" for each in _own_cgroups()]
        self._nspawn = None
        host(f"""
            ip netns add {name}; ip link add {name} master lan up type veth peer name eth0 netns {name}
            ip -n {name} address add {self.address}/24 dev eth0; ip -n {name} link set eth0 up
            ip -n {name} link set lo up; ip -n {name} route add default via {HOST}
            mkdir -p {self.root}{{,.changes,.work}}; cd '{BUILD}'
            mount -t overlay none {self.root} -o lowerdir=debian,upperdir={self.root}.changes,workdir={self.root}.work
            cd {self.root}
            echo raspberrypi >etc/hostname; echo '127.0.0.1 localhost\n127.0.1.1 raspberrypi' >etc/hosts
            : >etc/resolv.conf
            chroot . useradd --create-home --home-dir /pi pi; echo 'pi ALL=(ALL) NOPASSWD: ALL' >etc/sudoers.d/pi
            printf '[global]\\nno-index = true\\nfind-links = /wheels\\n' >etc/pip.conf
            git -C '{ROOT}' ls-files -z | tar -C '{ROOT}' --null -T - -c | tar -C pi -x
        """)

    def boot(self):
        enter = "".join(f"mkdir -p {each}; echo $$ >{each}/cgroup.procs; " for each in self._cgroups)
        nspawn = (
            f"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 exec systemd-nspawn --boot --directory '{self.root}' --register=no "
            f"--keep-unit --network-namespace-path=/run/netns/{self.name} --link-journal=no --resolv-conf=off "
            f"--console=read-only --system-call-filter='adjtimex clock_adjtime' --bind-ro='{BUILD}/wheels:/wheels' "
            f">'{BUILD}/{self.name}.log' 2>&1"
        )
        self._nspawn = psutil.Popen(["bash", "-ec", enter + nspawn], stdin=subprocess.DEVNULL)
        patiently(lambda: self._init() and self.succeeds("systemctl is-active multi-user.target"))

    def _init(self):
        assert self._nspawn.poll() is None, (BUILD / f"{self.name}.log").read_text()
        with suppress(psutil.NoSuchProcess):
            return next((each for each in self._nspawn.children() if each.name() == "systemd"), None)

    def start(self, script):
        """Start a script as the user. Its output and its errors come through one pipe."""
        run = [
            "systemd-run",
            "--quiet",
            "--wait",
            "--pipe",
            "--collect",
            "--uid=pi",
            "--working-directory=/pi",
        ]
        return subprocess.Popen(
            [
                "nsenter",
                "--all",
                "--target",
                str(self._init().pid),
                *run,
                "bash",
                "-ec",
                script.replace("$", "$$"),
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def succeeds(self, script):
        with self.start(script) as process:
            process.communicate()
        return process.returncode == 0

    def run(self, script, typed="", *, fails=False):
        with self.start(script) as process:
            output = process.communicate(typed)[0]
        assert (process.returncode != 0) == fails, f"{self.name}: {script}\n{output}"
        return output

    def install_like(self, other):
        """Take the last steps of the tutorial's installation. Copying the packages is quicker than pip."""
        host(f"cp -a '{other.root}/opt/shoal' '{self.root}/opt'")
        self.run("\n".join(commands(TUTORIAL, "1.")[-1].splitlines()[-2:]))

    def move_to(self, address):
        """Replace the address while the machine runs, as a DHCP client does."""
        ip = f"ip -n {self.name}"
        host(
            f"{ip} address flush dev eth0; {ip} address add {address}/24 dev eth0; {ip} route add default via {HOST}"
        )
        self.address = address

    def restart_by(self, script):
        self.succeeds(script)  # The shutdown may end the script before it has returned.
        self._nspawn.wait(120)
        self.pull_the_plug()
        self.boot()

    def pull_the_plug(self):
        if self._nspawn is not None and self._nspawn.poll() is None:
            (self._init() or self._nspawn).kill()
            self._nspawn.wait(60)
        for top in self._cgroups:
            for directory, _, _ in os.walk(top, topdown=False):
                Path(directory).rmdir()
