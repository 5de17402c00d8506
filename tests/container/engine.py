"""Runs Podman with a storage of its own. `make container-test` provides namespaces, Debian's files and the wheels."""

import os
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.service.guests import BUILD, host
from tests.support import ROOT
from tests.support.processes.emulated_board import patiently
from tests.support.processes.shoald import clean_environ

SOCKET = "/run/podman/podman.sock"
SETTINGS = """
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
log_driver = "k8s-file"
pids_limit = 0
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
# crun refuses to start a container on a host with hybrid cgroups, while runc works with every kind.
runtime = "runc"
[network]
network_config_dir = "/run/networks"
"""
PRELUDE = """
    sudo() { "$@"; }
    docker() { test $1 = compose; shift; if [ $1 = exec ]; then shift; set -- exec -T "$@"; fi; docker-compose "$@"; }
"""
"""The test is root, and has no terminal, which Debian's Compose must be told."""


def _cgroup_mounts():
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    return [(path, kind, options) for _, path, kind, options, *_ in mounts if kind.startswith("cgroup")]


def _enter(directory):
    """Hide the machine's own containers, and keep the new ones inside this process's control groups."""
    assert os.getppid() <= 1, "run this with `make container-test`"
    assert not any(each.isup for each in psutil.net_if_stats().values()), (
        "run this with `make container-test`"
    )
    for path, kind, options in _cgroup_mounts():
        host(f"umount --lazy {path}; mount -t {kind} -o {options} none {path}")
    host(f"""
        mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /dev/shm; mount -t tmpfs tmpfs /mnt; mkdir /run/podman
        mkdir -p /var/lib/containers '{directory}/storage'; mount --bind '{directory}/storage' /var/lib/containers
        ip link set lo up
    """)


class Engine:
    """Podman's service, and a copy of the repository in `clone`."""

    def __init__(self, directory):
        self.clone = directory / "clone"
        (directory / "containers.conf").write_text(SETTINGS)
        self._environ = clean_environ() | {
            "CONTAINERS_CONF": str(directory / "containers.conf"),
            "DOCKER_HOST": f"unix://{SOCKET}",
            "DOCKER_BUILDKIT": "0",  # Podman has no BuildKit.
            "HOME": str(directory),
        }
        self.clone.mkdir()
        self.run(f"git -C '{ROOT}' ls-files -z | tar -C '{ROOT}' --null -T - -c | tar -x")

    def run(self, script, *, within="", fails=False):
        ran = subprocess.run(
            ["bash", "-ec", PRELUDE + script],
            cwd=self.clone / within,
            env=self._environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert (ran.returncode != 0) == fails, f"{script}\n{ran.stdout}"
        return ran.stdout

    def import_base_image(self):
        """Debian with its own Python stands in for the official image, because the test reaches no registry."""
        self.run(f"""
            mkdir -p ../base/{{etc,usr/local/bin}}; ln -s /usr/bin/python3 ../base/usr/local/bin/python
            printf '[global]\\nno-index = true\\nfind-links = /wheels\\n' >../base/etc/pip.conf
            tar -c -C '{BUILD}/debian' . -C '{BUILD}' wheels -C "$PWD/../base" etc/pip.conf usr/local/bin/python |
                podman import --change ENV=PATH=/usr/local/bin:/usr/sbin:/usr/bin - python:3.14-slim-bookworm
            podman tag python:3.14-slim-bookworm python:3.11-slim-bookworm  # for the previous release
        """)

    @contextmanager
    def serving(self):
        command = ["podman", "system", "service", "--time=0", f"unix://{SOCKET}"]
        with subprocess.Popen(command, env=self._environ) as service:
            try:
                patiently(Path(SOCKET).exists)
                yield
            finally:
                self.run("podman rm --all --force --time 0")
                service.terminate()


@contextmanager
def engine_in(directory):
    _enter(directory)
    engine = Engine(directory)
    engine.import_base_image()
    try:
        with engine.serving():
            yield engine
    finally:
        for path, _, _ in _cgroup_mounts():
            for group, _, _ in os.walk(Path(path, "libpod_parent"), topdown=False):
                with suppress(OSError):  # The service's monitors may still be ending.
                    Path(group).rmdir()
        host("umount --lazy /var/lib/containers")
