"""A complete simulated node, which can lose power, be paused, and have a faulty disk or a wrong clock.

The node's disk is a `PowerCutDisk`, so the real journal and SQLite work on real files in memory. At a power cut, the
seed decides which unsynced data survives (docs/design/testing.md). The node then restarts from the surviving files.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from shoal.base.clock import WallReading
from shoal.cluster.codec import decode_message, encode_message
from shoal.config import Config
from shoal.consensus.log_io import write_first_configuration
from shoal.node.node import Node
from shoal.peers.frames import Decoder, encode
from shoal.raft.log import Member
from shoal.raft.messages import Message
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.files import RealFiles
from shoal.storage.journal.journal import open_journal
from shoal.storage.journal.segment import Identity
from shoal.store.pipeline.forwarding import Forward, Refused
from shoal.testing.clock import START_US
from shoal.testing.faulty_files import DiskFaults, FaultyFiles
from shoal.testing.power_cut import PowerCutDisk
from shoal.testing.power_cut_images import build_image
from shoal.testing.sim_loop import SimLoop, SimProcess
from shoal.testing.sim_network import SimNetwork
from shoal.testing.sim_worker import SimWorker
from shoal.testing.write_log import WriteLog

CUT_WITHIN = ("journal", "writer")
"""The worker threads whose jobs a simulated power cut may interrupt midway.

The simulation can discard some of such a job's writes afterwards, because nothing reads them before the job ends.
"""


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
    """One simulated node across all its restarts. The `node` attribute is set while the node is open.

    Each restart uses a new directory for all stores, including stores configured with their own `data_dir`.
    """

    def __init__(
        self,
        loop: SimLoop,
        network: SimNetwork,
        rng: random.Random,
        config: Config,
        *,
        trace: Callable[[str], None],
    ) -> None:
        if config.node_id is None:
            raise ValueError("a simulated node needs a node_id")
        self.name = config.node_id
        self.rng = rng
        self.clock = SimClock(loop, rng)
        self.usual = DiskFaults(sync_delay_ms=rng.choice((0.05, 1, 10, 40)))
        self.faults = self.usual
        """The disk faults being injected now. While the disk is healthy, they are `usual`: only a sync delay."""
        self.process: SimProcess | None = None
        self.node: Node | None = None
        self.opening = False
        self.opened: Callable[[SimNode, Node], None] = _ignore
        """Called each time the node has opened."""
        self.restarts = 0
        self.notices_breaks = rng.random() < 0.5
        """Whether the Raft core is notified of broken connections. The core must also work without these notices."""
        self.failure: BaseException | None = None
        """The error that made the most recent process exit, if it failed rather than being stopped."""
        self._loop = loop
        self._network = network
        self._config = config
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
        process = self.process = SimProcess(self.name)
        self.opening, self.failure = True, None
        self._disk = PowerCutDisk(self._directory())
        self._workers = {}
        self._dependencies = _NodeDependencies(
            clock=self.clock,
            files=FaultyFiles(self._current_faults, self._disk.files, self._sleep),
            workers=self._make_worker,
            entropy=self.rng.randbytes,
            vfs=self._disk.vfs_name,
        )
        self._loop.spawn(process, self._run(process, self._dependencies))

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
        except Exception as error:  # noqa: BLE001 - reported to the simulation
            self._end_by_itself(process, error)
            return
        node.driver.peers = _Wire(self._network, process)
        node.sequencer.followers.refuse = node.driver.peers.send
        self.node, self.opening = node, False
        self.opened(self, node)
        node.failed.add_done_callback(lambda failed: self._end_by_itself(process, failed.exception()))

    def _end_by_itself(self, process: SimProcess, error: BaseException | None) -> None:
        if process is self.process and not process.dead:
            self._trace(f"{self.name} ends: {error!r}")
            self.failure = error
            self.opening = False

    # -- network callbacks ----- --------------------------------------------------------------------

    def connected(self, _peer: str) -> None:
        """Tell the Raft driver the simulated round-trip time of the new link."""
        if self.node is not None:
            self.node.driver.response_time.trip_ms = 2_000 * self._network.rest_s()

    def broken(self, peer: str) -> None:
        """Tell this node that its link to `peer` broke, if `notices_breaks` is set."""
        if self.node is not None and self.notices_breaks:
            self.node.driver.unreachable(peer)
            self.node.sequencer.connection_broke()

    def gone(self, peer: str) -> None:
        """Tell the Raft driver that the peer's process has exited."""
        if self.node is not None:
            self.node.driver.lost(peer)

    def received(self, peer: str, frame: bytes) -> None:
        """Decode a frame and dispatch its message."""
        node = self.node
        if node is None:
            return
        (value,) = Decoder().feed(frame)
        message = decode_message(value)
        if isinstance(message, Forward):
            node.sequencer.followers.take(peer, message)
        elif isinstance(message, Refused):
            node.sequencer.receive_refusal(message)
        elif isinstance(message, Message):
            node.driver.receive(peer, message)

    # -- disk and threads --------------------------------------------------------------------------

    def _current_faults(self) -> DiskFaults:
        return self.faults

    def _sleep(self, seconds: float) -> None:
        self._loop.spent_s += seconds

    def _make_worker(self, name: str, threads: int) -> SimWorker:
        if self._disk is None or self.process is None:
            raise RuntimeError("a worker needs a running process")
        entries = self._disk.log.entries
        worker = SimWorker(self._loop, self.process, self.rng, threads=threads, written=lambda: len(entries))
        self._workers[name] = worker
        return worker

    # -- ending ------------------------------------------------------------------------------------

    def power_off(self) -> None:
        """Cut the power. The seed decides, for each file, which unsynced writes survive."""
        if self.process is None or self._disk is None:
            return
        self._loop.kill(self.process)
        log = WriteLog(self._left(self._disk.log.entries), self._disk.log.start)
        old = self._directory()
        self.restarts += 1
        image = build_image(log, self._directory(), len(log.entries), self.rng.getrandbits(32))
        self._trace(f"{self.name} loses power; {image.describe()}")
        self.bury()
        shutil.rmtree(old)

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
        if self.node is not None:
            await self.node.driver.resign(2.0)
            await self.node.close()

    def closed(self) -> None:
        """Finish a clean shutdown: end the simulated process, and move its files to the next run's directory."""
        if self.process is not None:
            self._loop.kill(self.process)
        old = self._directory()
        self.restarts += 1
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
        self._dead_processes.append((self.process, self._dependencies, self._workers))
        self.process = self.node = self._disk = self._dependencies = None
        self.opening = False


class _Wire:
    """Implements `shoal.consensus.ports.Peers` on the simulated network."""

    def __init__(self, network: SimNetwork, process: SimProcess) -> None:
        self._network = network
        self._process = process

    def send(self, node_id: str, value: Any, *, bulk: bool = False) -> bool:
        return self._network.send(self._process, node_id, encode(encode_message(value)), bulk=bulk)


def _ignore(_host: SimNode, _node: Node) -> None:
    """The default observer, which does nothing."""
