"""A complete simulated node, which can lose power, be paused, and have a faulty disk or a wrong clock.

The node joins its cluster through the real `ClusterNode`, so the product's own rules decide who may connect and who is
a member. The node's disk is a `PowerCutDisk`, so the real journal and SQLite work on real files in memory. At a power
cut, the seed decides which unsynced data survives (docs/design/testing.md). The node then restarts from the surviving
files.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from shoal.base.clock import WallReading
from shoal.cluster.cluster_node import ClusterNode
from shoal.config import Config
from shoal.consensus.log_io import write_first_configuration
from shoal.node.node import Node
from shoal.peers.link import Link
from shoal.raft.log import Member
from shoal.security.identity import load_identity
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.journal.journal import open_journal
from shoal.storage.journal.segment import Identity
from shoal.system.node_files import BOOTS_FILE, MEMBER_STARTS_FILE
from shoal.testing.clock import START_US
from shoal_host.lab.faulty_files import DiskFaults, FaultyFiles
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import Image, build_image
from tests.support.disk.write_log import WriteLog
from tests.support.simulation.sim_loop import SimLoop, SimProcess
from tests.support.simulation.sim_network import PORT, Endpoint, SimNetwork
from tests.support.simulation.sim_worker import SimWorker

CUT_WITHIN = ("journal", "writer")
"""The worker threads whose jobs a simulated power cut may interrupt midway.

The simulation can discard some of such a job's writes afterwards, because nothing reads them before the job ends.
"""
_WRITTEN_DURABLY = (BOOTS_FILE, MEMBER_STARTS_FILE)
"""Files that a node replaces atomically and syncs without using its `Files`. They survive every power cut."""


class DiskCopy(NamedTuple):
    """A copy of a node's files. `lost_power` is false if the node had stopped in order."""

    directory: Path
    lost_power: bool


class SimClock:
    """A simulated board's clock.

    The wall clock differs from the true time by `wall_us`. The monotonic clock runs slightly fast or slow.
    """

    def __init__(self, loop: SimLoop, rng: random.Random) -> None:
        self._loop = loop
        self._rate = 1 + rng.uniform(-0.001, 0.001)
        self._booted_s = loop.time() - rng.uniform(0, 1_000)
        self.wall_us = rng.choice((0, 0, rng.randint(-10_000_000, 10_000_000)))
        self.quality: Any = "ntp"

    def monotonic_ms(self) -> int:
        """Milliseconds since the simulated boot, including the oscillator's drift."""
        return int((self._loop.time() - self._booted_s) * self._rate * 1_000)

    def wall(self) -> WallReading:
        """The simulated wall clock, including this board's offset."""
        return WallReading(START_US + int(self._loop.time() * 1e6) + self.wall_us, self.quality)

    def epoch_ms(self) -> int:
        """The simulated wall clock in milliseconds."""
        return self.wall().epoch_us // 1_000


class _NodeDependencies(Dependencies):
    """`Dependencies` with a `node` attribute, in which the node registers itself when it is constructed."""

    node: _Kept | None = None


class _Kept(Node):
    """A node that registers itself in `dependencies.node`, so that the simulation can close it even mid-startup."""

    def __init__(self, config: Config, dependencies: Dependencies) -> None:
        super().__init__(config, dependencies)
        if isinstance(dependencies, _NodeDependencies):
            dependencies.node = self

    def let_go(self) -> None:
        """Close files and connections, whatever state they are in."""
        self._abandon()


class SimNode:
    """One simulated node across all its restarts. `node` and `cluster` are set while the node is open.

    `board` is the host name, and `config.tls_dir` holds the keys. Two boards may have nodes of the same name.
    Each restart uses a new directory for all stores, including stores configured with their own `data_dir`.
    """

    def __init__(
        self,
        loop: SimLoop,
        network: SimNetwork,
        rng: random.Random,
        config: Config,
        *,
        board: str,
        trace: Callable[[str], None],
    ) -> None:
        if config.node_id is None or config.tls_dir is None:
            raise ValueError("a simulated node needs a node_id and a tls_dir")
        self.name = config.node_id
        self.board = board
        self.address = f"{board}:{PORT}"
        self.tls_dir = config.tls_dir
        self.unplugged = False
        """While this is set, `start` does nothing."""
        self.rng = rng
        self.clock = SimClock(loop, rng)
        self.usual = DiskFaults(sync_delay_ms=rng.choice((0.05, 1, 10, 40)))
        self.faults = self.usual
        """The disk faults being injected now. While the disk is healthy, they are `usual`: only a sync delay."""
        self.hangs: Callable[[str], bool] = lambda _worker: False
        """Says by a worker's name whether its disk hangs for good."""
        self.process: SimProcess | None = None
        self.node: Node | None = None
        self.cluster: ClusterNode | None = None
        self.opening = False
        self.opened: Callable[[SimNode, Node], None] = _ignore
        """Called each time the node has opened."""
        self.restarts = 0
        self.lost_power = False
        """Whether the files with which the node last started, or will start, are those that a power cut left."""
        self.failure: BaseException | None = None
        """The error that made the most recent process exit, if it failed rather than being stopped."""
        self._loop = loop
        self._network = network
        self._config = msgspec.structs.replace(config, peer_listen=self.address, advertise_peer=self.address)
        self._trace = trace
        self._place = config.data_dir
        self._disk: PowerCutDisk | None = None
        self._workers: dict[str, SimWorker] = {}
        self._dependencies: _NodeDependencies | None = None
        self._dead_processes: list[Any] = []

    # -- beginning -------------------------------------------------------------------------------

    def found(self, members: list[Member], identity: Identity) -> None:
        """Create the journal with the cluster's initial configuration."""
        directory = self._directory() / "journal"
        journal = open_journal(
            RealFiles(),
            directory,
            lambda: identity,
            segment_bytes=self._config.storage.segment_bytes,
            floor_bytes=0,
            may_create=True,
        )
        write_first_configuration(journal, members)
        journal.close()

    @property
    def listening(self) -> SimProcess | None:
        """The process that accepts connections, or None while the node is not open."""
        return None if self.node is None else self.process

    def _directory(self) -> Path:
        return self._place / str(self.restarts)

    def start(self) -> None:
        """Start the process. `node` is set once the node is usable, and `failure` is set if it cannot start."""
        if self.unplugged:
            return
        process = self.process = SimProcess(self.board)
        self.opening, self.failure = True, None
        self._disk = PowerCutDisk(self._directory())
        self._workers = {}
        self._dependencies = _NodeDependencies(
            clock=self.clock,
            files=FaultyFiles(self._current_faults, self._disk.files, self._sleep),
            workers=self._make_worker,
            entropy=self.rng.randbytes,
            vfs=self._disk.vfs_name,
            serials=lambda: (self.board,),
        )
        self._loop.spawn(process, self._run(process, self._dependencies))

    def start_empty(self) -> None:
        """Start again with an empty data directory."""
        self.power_off()
        shutil.rmtree(self._directory())
        self.start()

    async def _run(self, process: SimProcess, dependencies: Dependencies) -> None:
        stores = [
            store
            if store.data_dir is None
            else msgspec.structs.replace(store, data_dir=self._directory() / store.data_dir.name)
            for store in self._config.stores
        ]
        config = msgspec.structs.replace(self._config, data_dir=self._directory(), stores=tuple(stores))
        try:
            node = await _Kept.open(config, dependencies=dependencies)
            cluster = await self._join(process, config, node)
        except Exception as error:  # noqa: BLE001 - reported to the simulation
            self._end_by_itself(process, error)
            return
        self.node, self.cluster, self.opening = node, cluster, False
        self.opened(self, node)
        node.failed.add_done_callback(lambda failed: self._end_by_itself(process, failed.exception()))

    async def _join(self, process: SimProcess, config: Config, node: Node) -> ClusterNode:
        """Start the node's part in the cluster, with the simulated network in the place of its listening socket."""
        cluster = ClusterNode(config, node, load_identity(self.tls_dir), self.tls_dir)
        transport = cluster.transport

        async def listen(_address: str) -> tuple[str, int]:
            self._network.listen(
                Endpoint(process, lambda: transport.identity.certificate, partial(Link, transport))
            )
            return self.board, PORT

        transport.listen = listen  # type: ignore[method-assign,assignment]
        await cluster.start()
        return cluster

    @property
    def must_reopen(self) -> bool:
        """Whether the node has received a copy of the databases, which it installs when it is restarted."""
        return self.cluster is not None and self.cluster.must_reopen.is_set()

    def _end_by_itself(self, process: SimProcess, error: BaseException | None) -> None:
        if process is self.process and not process.dead:
            self._trace(f"{self.board} ends: {error!r}")
            self.failure = error
            self.opening = False

    # -- disk and threads --------------------------------------------------------------------------

    def _current_faults(self) -> DiskFaults:
        return self.faults

    def _sleep(self, seconds: float) -> None:
        self._loop.spent_s += seconds

    def _make_worker(self, name: str, threads: int) -> SimWorker:
        if self._disk is None or self.process is None:
            raise RuntimeError("a worker needs a running process")
        entries = self._disk.log.entries
        worker = SimWorker(
            self._loop,
            self.process,
            self.rng,
            threads=threads,
            written=lambda: len(entries),
            hangs=lambda: self.hangs(name),
        )
        self._workers[name] = worker
        return worker

    # -- ending ------------------------------------------------------------------------------------

    def power_off(self) -> None:
        """Cut the power. The seed decides, for each file, which unsynced writes survive."""
        if self.process is None or self._disk is None:
            return
        self._loop.kill(self.process)
        old = self._directory()
        self.restarts += 1
        self.lost_power = True
        image = self._build_image(self._disk, self._directory())
        self._trace(f"{self.board} loses power; {image.describe()}")
        self.bury()
        shutil.rmtree(old)

    def _build_image(self, disk: PowerCutDisk, target: Path) -> Image:
        log = WriteLog(self._left(disk.log.entries), disk.log.start)
        image = build_image(log, target, len(log.entries), self.rng.getrandbits(32))
        for name in _WRITTEN_DURABLY:
            if (disk.root / name).exists():
                shutil.copy(disk.root / name, target / name)
        return image

    def copy_disk(self) -> DiskCopy:
        """Copy the disk without disturbing the node. If it runs, the copy is what a power cut would leave now."""
        target = self._place / f"copy-{self.rng.getrandbits(32)}"
        if self._disk is None:
            shutil.copytree(self._directory(), target)
        else:
            self._build_image(self._disk, target)
        return DiskCopy(target, self._disk is not None or self.lost_power)

    def roll_back(self, copy: DiskCopy) -> None:
        """Cut the power, and replace the disk with an earlier copy."""
        self.power_off()
        shutil.rmtree(self._directory())
        shutil.copytree(copy.directory, self._directory())
        self.lost_power = copy.lost_power
        self._trace(f"{self.board} is rolled back")

    def _left(self, entries: list[Any]) -> list[Any]:
        """Return the recorded disk writes in `entries` that happened before the simulated power cut.

        If a worker in `CUT_WITHIN` was still running a job, that job loses its writes from a random point onwards.
        """
        left: list[Any] = list(entries)
        for name in CUT_WITHIN:
            worker = self._workers.get(name)
            for began, end in () if worker is None else worker.running.values():
                for at in range(self.rng.randint(began, end), end):
                    left[at] = None
        return [entry for entry in left if entry is not None]

    async def stop(self) -> None:
        """Shut down gracefully: transfer leadership and close the node. Await this in the node's `SimProcess`."""
        if self.cluster is not None:
            await self.cluster.close()

    def closed(self) -> None:
        """Finish a clean shutdown: end the simulated process, and move its files to the next run's directory."""
        if self.process is not None:
            self._loop.kill(self.process)
        old = self._directory()
        self.restarts += 1
        self.lost_power = False
        shutil.copytree(old, self._directory(), ignore=shutil.ignore_patterns("*-shm", "LOCK"))
        self.bury()
        shutil.rmtree(old)

    def bury(self) -> None:
        """Close everything that the dead simulated process had open. Its data directory is kept."""
        node = None if self._dependencies is None else self._dependencies.node
        if node is not None:
            with suppress(Exception):
                node.let_go()
        if self._disk is not None:
            self._disk.files.close_all()
            self._disk.close()
        # Keep the dead process's objects alive. Otherwise their finalizers could run at any point of the simulation.
        self._dead_processes.append((self.process, self._dependencies, self._workers, self.cluster))
        self.process = self.node = self.cluster = self._disk = self._dependencies = None
        self.opening = False


def _ignore(_host: SimNode, _node: Node) -> None:
    """The default observer, which does nothing."""
