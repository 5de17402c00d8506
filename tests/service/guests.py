"""Boots Debian under systemd-nspawn. `make service-test` provides the system, and namespaces for mounts and network."""

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path

import psutil

from tests.support import ROOT
from tests.support.processes.emulated_board import patiently

BUILD = (ROOT / "build/service").resolve()
HOST = "192.0.2.1"


def host(script):
    subprocess.run(["bash", "-euc", script], check=True)


def make_network():
    assert not any(each.isup for each in psutil.net_if_stats().values()), "run this with `make service-test`"
    host(
        "mount -t tmpfs tmpfs /run; ip link set lo up; ip link add lan type bridge mcast_snooping 0;"
        f"ip address add {HOST}/24 dev lan; ip link set lan up"
    )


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
