"""Simulates whole nodes in one thread from one seed, injects faults, and checks the responses that clients get."""

from __future__ import annotations

import asyncio
import gc
import hashlib
import logging
import random
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from shoal.cluster.stale_members import RETURN_S
from shoal.config import Config
from shoal.errors import DiskFull, ShoalError
from shoal.model.machine.deleted_ids import Deletion
from shoal.model.machine.machine import StoreState
from shoal.node.node import Node
from shoal.raft.messages import Entry
from shoal.storage.tables.deletions_db import DELETION_COLUMNS
from shoal.store.common.ports import Proposed
from shoal.types import EventFilter
from shoal_host.lab.history import History, HistoryEvent
from shoal_host.lab.history_checks import check
from tests.support.disk.power_cut import scratch_root
from tests.support.fixtures.nodes import small
from tests.support.simulation.node_sim_clients import (
    DELETED,
    STORE,
    Client,
    ClientNetwork,
    Consumers,
    place_of,
)
from tests.support.simulation.node_sim_faults import Faults
from tests.support.simulation.node_sim_members import Boards, MemberChecks, Operator, small_batches
from tests.support.simulation.node_sim_mutants import applied
from tests.support.simulation.sim_loop import SimLoop, Stuck, current_process, virtual_time
from tests.support.simulation.sim_network import SimNetwork, ordered_links
from tests.support.simulation.sim_node import SimNode

RECOVERY_S = 20.0
"""How soon everything must work again after all faults are healed."""
REPLACEMENT_S = 5.0
"""How much longer the faults last for each node that is replaced."""

EXPECTED = (
    *("power_cut", "many_lose_power", "restart", "partition", "cut_one_way", "reset", "stop_process"),
    *("slow_disk", "stall", "fill_disk", "step_clock", "transfer", "be_unruly"),
    *("append unknown", "append not-applied", "append again", "read applied", "read_all applied"),
    *("delete applied", "delivered", "acked", "lease expired", "pull failed", "ack failed"),
    *("new name", "old name", "added first", "removed first", "lost first", "leader replaced"),
    *("later member leads", "member misses replacements"),
    *("databases copied", "former member returns", "key renewed", "retired key returns"),
)
"""The faults and outcomes that a run over several seeds must produce, or else the run has tested too little."""


class Simulation:
    """The run of one seed. `lines` is its trace, and `digest` is a hash of the trace and of every frame sent."""

    AGAIN = "make sim SEED={seed}"

    def __init__(self, directory: Path, seed: int, *, seconds: float = 15.0) -> None:
        self.seed = seed
        rng = self.rng = random.Random(seed)
        self._replacements = rng.choice((0, 2, 3, 4))
        self.seconds = seconds + REPLACEMENT_S * self._replacements
        self._batches = rng.choice((1, 4, 64)), rng.choice((500, 4_000, 1024 * 1024))
        self._segment_bytes = rng.choice((8 * 1024, 64 * 1024, 256 * 1024))
        self.loop = SimLoop(self._fork())
        self.lines: list[str] = []
        self._hash = hashlib.sha256()
        self.network = SimNetwork(self.loop, self._fork())
        self.network.sent = self._hash_frame
        self.network.delay_s = rng.choice(((0.0001, 0.001), (0.0005, 0.02), (0.01, 0.05)))
        self.boards = Boards(directory, self._fork(), self._make_node)
        self.nodes = self.boards.in_service
        self._size = rng.choice((3, 3, 3, 5))
        self.client_network = ClientNetwork(self.loop, self._fork(), self.network, self.nodes)
        self.client_network.trace = self.trace
        self.faults = Faults(self.loop, self._fork(), self.network, self.nodes, self.trace)
        self.operator = Operator(self.boards, self.client_network, self._fork())
        self.members = MemberChecks(self.boards, self.client_network.violations)
        self.network.received = self.members.check_link
        self.clients = [Client(self.client_network, f"c{number}") for number in range(1, 4)]
        self.consumers = Consumers(self.client_network, "all")
        self._leaders: dict[int, str] = {}
        self._entries: dict[int, tuple[int, bytes]] = {}
        self._quiet = self._over = False

    def _fork(self) -> random.Random:
        return random.Random(self.rng.getrandbits(64))

    def _make_node(self, directory: Path, name: str) -> SimNode:
        config = self._config(directory, name)
        node = SimNode(self.loop, self.network, self._fork(), config, board=directory.name, trace=self.trace)
        node.opened = self._watch
        return node

    def _config(self, directory: Path, name: str) -> Config:
        storage = {
            "segment_bytes": self._segment_bytes,
            "commit_interval_ms": self.rng.choice((100, 2_000, 3_600_000)),
            "commit_rows": self.rng.choice((10, 100, 5_000)),
            "reserve_bytes": 0,
        }
        config = small(directory / "data", **storage)
        # For a quarter of the seeds, put the store's database outside the node's usual database directory.
        own = directory / "elsewhere" if self.seed % 4 == 1 else None
        stores = tuple(msgspec.structs.replace(store, data_dir=own) for store in config.stores)
        return msgspec.structs.replace(
            config,
            node_id=name,
            cluster_id="sim",
            mode="cluster",
            timeout_ms=2_000,
            stores=stores,
            tls_dir=directory / "tls",
            bootstrap_expect=0,
            seeds=tuple(node.address for node in self.nodes),
        )

    # -- tracing ---------------------------------------------------------------------------------

    def trace(self, text: str) -> None:
        """Adds a line to the trace."""
        line = f"{self.loop.time() - 1_000:9.4f} {text}"
        self.lines.append(line)
        self._hash.update(line.encode())

    def _hash_frame(self, sender: str, peer: str, frame: bytes) -> None:
        self._hash.update(f"{self.loop.time()} {sender} {peer}".encode() + frame)

    @property
    def digest(self) -> str:
        """The hash of the simulation's trace and network frames so far."""
        return self._hash.hexdigest()

    # -- running ---------------------------------------------------------------------------------

    def run(self) -> None:
        """Runs the seed. Raises an AssertionError that names the violation and the command that reproduces it."""
        gc.collect()
        gc.disable()
        try:
            with virtual_time(self.loop), ordered_links(), small_batches(*self._batches), self._logging():
                self.loop.run_until_complete(self._main())
                self._watching.cancel()
            problems = [*self.loop.errors, *self.client_network.violations]
            assert not problems, "\n".join(problems[:20])
        except (AssertionError, ShoalError, Stuck, RuntimeError) as error:
            last = "\n".join(self.lines[-40:])
            raise AssertionError(f"{error}\n{last}\nagain: {self.AGAIN.format(seed=self.seed)}") from error
        finally:
            self._bury()
            gc.enable()

    @contextmanager
    def _logging(self) -> Iterator[None]:
        """Adds the nodes' warnings to the trace. They may contain paths, so they are not part of the digest."""
        handler = logging.Handler(logging.WARNING)
        handler.emit = lambda record: self.lines.append(  # type: ignore[method-assign]
            f"{self.loop.time() - 1_000:9.4f} {current_process().name} logs: {record.getMessage()}"
        )
        logging.getLogger("shoal").addHandler(handler)
        try:
            yield
        finally:
            logging.getLogger("shoal").removeHandler(handler)

    def _bury(self) -> None:
        for node in self.boards.all:
            if node.process is not None:
                self.loop.kill(node.process)
                node.bury()
        self.loop.close()

    async def _main(self) -> None:
        self.boards.found(self._size)
        self._watching = self.loop.create_task(self._supervise())
        await self._eventually(self._make_subscription, 30)
        pause_s = self.rng.choice((0.05, 0.1, 0.3))
        clients = [self.loop.create_task(client.run(self._is_quiet, pause_s)) for client in self.clients]
        work = [self.loop.create_task(self.consumers.consume(n, self._is_over, 0.1)) for n in range(2)]
        replacing = self.loop.create_task(self.operator.run(self._replacements))
        await self.faults.run(self.seconds, self.rng.choice((0.3, 1.0, 3.0)))
        await self.faults.heal()
        await self._finish_replacements(replacing)
        healed_s = self.loop.time()
        client = Client(self.client_network, "last")
        for node in self.nodes:
            await self._eventually(lambda node=node: client.append(node), RECOVERY_S)
            await self._eventually(lambda node=node: client.read_all(node, "linearizable"), RECOVERY_S)
        self.trace(f"works again {self.loop.time() - healed_s:.1f} s after all faults were healed")
        await asyncio.sleep(1)
        self._quiet = self.consumers.careful = True
        await asyncio.gather(*clients)
        await self._eventually(self._is_drained, 60)
        self._over = True
        await asyncio.gather(*work)
        await self._check_invariants()

    async def _finish_replacements(self, replacing: asyncio.Task[None]) -> None:
        """Waits for the operator, each of whose steps must succeed soon now that nothing is faulty."""

        async def has_ended(step: str) -> bool:
            return replacing.done() or self.operator.step != step

        while not replacing.done():
            # After a crash, the members first wait for a voter that the operator has switched off.
            limit_s = RECOVERY_S + RETURN_S * any(node.unplugged for node in self.nodes)
            await self._eventually(partial(has_ended, self.operator.step), limit_s, self.operator.step)
        replacing.result()

    def _is_quiet(self) -> bool:
        return self._quiet

    def _is_over(self) -> bool:
        return self._over

    async def _supervise(self) -> None:
        while True:
            await asyncio.sleep(0.1)
            self._check_members()
            for node in self.boards.all:
                if node.failure is not None and not isinstance(node.failure, DiskFull):
                    raise AssertionError(f"{node.name} exited unexpectedly") from node.failure
                self.faults.restart_if_failed(node)

    async def _eventually(
        self, attempt: Callable[[], Awaitable[bool]], seconds: float, what: str = ""
    ) -> None:
        end_s = self.loop.time() + seconds
        while not await attempt():
            if self._watching.done():
                self._watching.result()
            assert not self.client_network.violations, "\n".join(self.client_network.violations[:20])
            assert self.loop.time() < end_s, (
                f"{what or attempt} did not succeed in {seconds} s; {self._describe_nodes()}"
            )
            await asyncio.sleep(0.1)

    async def _make_subscription(self) -> bool:
        try:
            await self.consumers.make(self.rng.choice(self.nodes))
        except ShoalError:
            return False
        return True

    async def _is_drained(self) -> bool:
        return any([await self.consumers.has_all(node) for node in self.nodes])

    def _describe_nodes(self) -> str:
        report = [
            f"{n.board}: {n.cluster.view() if n.cluster else 'opening' if n.opening else 'off'}"
            for n in self.nodes
        ]
        return "; ".join(report)

    # -- what must hold all the time ---------------------------------------------------------------

    def _watch(self, host: SimNode, node: Node) -> None:
        """Checks election safety, and state machine safety on the committed entries (Raft paper, figure 3)."""
        driver = node.driver
        changed, take, propose = driver.changed, driver.take, driver.propose

        def on_change() -> None:
            if driver.core.role == "leader":
                known = self._leaders.setdefault(driver.term, host.board)
                if known != host.board:
                    self.client_network.violations.append(
                        f"{known} and {host.board} lead in term {driver.term}"
                    )
                self.trace(f"{host.board} leads in term {driver.term}")
            changed()

        def on_take(entries: Any) -> None:
            for entry in entries:
                self._committed(host, entry.index, entry.term, entry)
            take(entries)

        def on_propose(payload: bytes, done: Callable[[Any], None], *, use_reserve: bool = False) -> None:
            def on_done(outcome: Any) -> None:
                if isinstance(outcome, Proposed):
                    self._committed(
                        host, outcome.index, outcome.term, Entry(outcome.index, outcome.term, 1, payload)
                    )
                done(outcome)

            propose(payload, on_done, use_reserve=use_reserve)

        driver.changed, driver.take, driver.propose = on_change, on_take, on_propose  # type: ignore[method-assign]

    def _check_members(self) -> None:
        """Checks for false reports. No disk goes back in these runs, so each proof of a fork is one."""
        self.members.check_removals()
        for host in self.boards.all:
            assert not reports_fork(host), f"{host.board} reports a fork, but no disk was rolled back"

    def _committed(self, host: SimNode, index: int, term: int, entry: Entry) -> None:
        report = (term, entry.data)
        if self._entries.setdefault(index, report) != report:
            self.client_network.violations.append(
                f"{host.board} applied another entry {index} of term {term}"
            )

    # -- what must hold at the end -----------------------------------------------------------------

    async def _check_invariants(self) -> None:
        await self._eventually(self._all_vote, RECOVERY_S)
        await self._eventually(self._none_complains, RECOVERY_S)
        await self._eventually(self._all_have_applied, RECOVERY_S)
        self._check_members()
        final = [await self._everything(node) for node in self.nodes]
        tables = [await self._tables(node) for node in self.nodes]
        for node, events, rows in zip(self.nodes, final, tables, strict=True):
            assert events == final[0], f"{node.name} has other events than {self.nodes[0].name}"
            for table, found in rows.items():
                assert found == tables[0][table], (
                    f"{node.name} has another table {table}: {found} {tables[0][table]}"
                )
        await self._check_responses(self.nodes[0])
        missing = [
            event.position
            for event in final[0]
            if not self.consumers.had[event.position] and event.stream_id != DELETED
        ]
        assert not missing, f"never delivered: {missing}"

    async def _check_responses(self, host: SimNode) -> None:
        """Compares all that clients were told with the events of a node that is up to date."""
        events = await self._everything(host)
        losses = await self._everything(host, "$retention")
        violations = check(
            History(self.client_network.operations, events, [each.position for each in losses])
        )
        assert not violations, "\n".join(violations)

    async def _all_vote(self) -> bool:
        return self.members.voters() == sorted(node.name for node in self.nodes)

    async def _none_complains(self) -> bool:
        views = [node.cluster.view() if node.cluster else None for node in self.nodes]
        return all(view and not view["status"] and not view["conflict"] for view in views)

    async def _all_have_applied(self) -> bool:
        indexes = {node.node.sequencer.decider.applied_index if node.node else -1 for node in self.nodes}
        commits = {node.node.driver.commit_index if node.node else -2 for node in self.nodes}
        return indexes == commits and len(indexes) == 1

    async def _everything(self, host: SimNode, system_stream: str | None = None) -> list[HistoryEvent]:
        async def read(node: Node) -> list[Any]:
            events: list[Any] = []
            while True:
                page = await node.store(STORE).streams.read_events(
                    EventFilter(stream_pattern=system_stream, system=system_stream is not None),
                    events[-1].position if events else 0,
                    1_000,
                    consistency="local",
                )
                events += page.events
                if not page.events:
                    return events

        return [place_of(event) for event in await self.client_network.call(host, read)]

    async def _tables(self, host: SimNode) -> dict[str, Any]:
        async def dump(node: Node) -> dict[str, Any]:
            context: Any = node.store(STORE)._context
            result: dict[str, Any] = await context.read_applied(
                partial(_rows, state=node.sequencer.decider.stores[STORE].state)
            )
            return result

        found: dict[str, Any] = await self.client_network.call(host, dump)
        return found


def reports_fork(host: SimNode) -> bool:
    """Whether a node runs, and has a proof of a fork or the finding `history-forked`."""
    if host.node is None or host.cluster is None or (forks := host.node.jobs.forks) is None:
        return False
    return bool(forks.proofs or any(host.cluster._forked.sides()))


def _rows(connection: Any, state: StoreState) -> dict[str, Any]:
    tables = [
        row[0] for row in connection.execute("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY 1")
    ]
    found = {
        table: connection.execute(f"SELECT * FROM {table} ORDER BY 1, 2").fetchall()
        for table in tables
        if table not in {"meta", "reclaim", "deletion", "deleted_id", "related_backlog"}
    }
    return {**found, "deleted_id": _known_ids(connection, state)}


def _known_ids(connection: Any, state: StoreState) -> list[tuple[int, str, int]]:
    """Returns the unexpired ids of deleted events.

    Expired ids are left out because nodes purge them at different times, so comparing them would fail.
    """
    known_from = {
        stream: Deletion(*kept).first_known(version + 1, state.epoch_us, state.deleted_ids)
        for stream, version, *kept in connection.execute(
            f"SELECT stream, version, {DELETION_COLUMNS} FROM deletion d "
            "WHERE NOT (SELECT tombstoned FROM stream WHERE id = d.stream)"
        )
    }
    ids = connection.execute(
        "SELECT stream, event_id, version, position, stored FROM deleted_id ORDER BY 1, 2"
    ).fetchall()
    return [each for each in ids if each[0] in known_from and each[2] >= known_from[each[0]]]


class Outcome(NamedTuple):
    """The result of one simulation run. `error` is empty if all checks passed."""

    seed: int
    error: str
    digest: str
    tally: Counter[str]


def simulate(directory: Path, seed: int, **options: Any) -> Simulation:
    """Runs one seed in its own directory. Raises AssertionError."""
    simulation = Simulation(directory / str(seed), seed, **options)
    try:
        simulation.run()
    finally:
        shutil.rmtree(directory / str(seed), ignore_errors=True)
    return simulation


def outcomes(
    seeds: Sequence[int],
    mutant: str | None = None,
    *,
    enough: int = 1_000_000,
    kind: type[Simulation] = Simulation,
) -> list[Outcome]:
    """Runs one simulation for each seed, and stops early once `enough` simulations have failed.

    Call this in a separate process, because the simulation does blocking disk I/O on its event loop.
    """
    found = []
    with tempfile.TemporaryDirectory(dir=scratch_root()) as directory, applied(mutant):
        for seed in seeds:
            simulation = kind(Path(directory) / str(seed), seed)
            error = ""
            try:
                simulation.run()
            except AssertionError as failure:
                error = str(failure)
            shutil.rmtree(Path(directory) / str(seed), ignore_errors=True)
            tally = simulation.client_network.tally + simulation.faults.tally
            found.append(Outcome(seed, error, simulation.digest, tally))
            enough -= bool(error)
            if not enough:
                break
    return found


def main(seed: int, kind: type[Simulation] = Simulation) -> None:
    """Runs one seed and prints its trace."""
    with tempfile.TemporaryDirectory(dir=scratch_root()) as directory:
        simulation = kind(Path(directory), seed)
        error = ""
        try:
            simulation.run()
        except AssertionError as failure:
            error = str(failure)
    report = f"seed {seed} failed:\n{error}" if error else f"seed {seed}: everything held"
    sys.stdout.write("\n".join([*simulation.lines, f"digest {simulation.digest}", report, ""]))
    sys.exit(bool(error))


if __name__ == "__main__":
    main(int(sys.argv[1]))
