"""Rolls disks of simulated nodes back, and checks that no event is lost in silence while a disk proves it.

Two accepted limits are counted: the loss of only the last append of a member that has lost power, and the loss of
events that no disk has any more. Colliding terms are not excused, and fail about one run with a fork in 65,536.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from shoal.errors import ShoalError
from shoal.node.node import Node
from shoal.raft.messages import Entry
from shoal.types import ANY_VERSION, NewEvent
from tests.support.simulation.node_sim import RECOVERY_S, Simulation, main, reports_fork
from tests.support.simulation.node_sim_clients import STORE, STREAMS
from tests.support.simulation.node_sim_proofs import Proofs, event_id
from tests.support.simulation.sim_node import DiskCopy, SimNode

WAIT_S: Final = 15.0
"""How long members wait for each other after a crash."""
EARLY_S: Final = 11.0
"""A node that starts this much later than the others is connected to them within their wait."""
CONTACT_S: Final = 3.0
"""How soon members that can reach each other have done so."""
SMALL_SEGMENT: Final = 8 * 1024
"""With segments of this size, a journal drops its entries within seconds."""

PLANS: Final = ("late", "early", "follower", "last append", "any", "late", "all", "any", "skipped")
"""The seeds take these in turn.

- `late`: a quorum is rolled back, and serves before the others return.
- `early`: all lose power, some are rolled back, and the others return within the wait.
- `follower`: one follower is rolled back while the others work.
- `last append`: like `late`, but the copies lack only one append, and the others have lost power.
- `skipped`: like `late`, but the others have received the lost events only in a copy of the databases.
- `all`: every disk of three is rolled back.
- `any`: one, two or three disks are rolled back amid faults, and the others return at any time or never leave.
"""
ROUND: Final = 4 * len(PLANS)
"""This many consecutive seeds produce all `OUTCOMES`, because each plan runs once without faults after the copies."""
OUTCOMES: Final = ("fork found", "no loss", "silent: last append", "silent: on no disk")
EXPECTED: Final = (
    *OUTCOMES,
    *("follower caught up", "wait saved events", "survivor replaced", "databases copied", "fork compacted"),
    *("1 of 3", "2 of 3", "3 of 3", "3 of 5", "copy while running", "copy after a stop", "read compared"),
)
"""What a run over many seeds must produce, or else its checks may have passed idly."""


class _Image(NamedTuple):
    disk: DiskCopy
    commands: dict[int, Entry]


class RollbackSimulation(Simulation):
    """The run of one seed: copies of the disks, more events, a rollback, and the owner's repair."""

    AGAIN = "python -m tests.support.simulation.node_sim_rollbacks {seed}"

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed)
        self._plan = PLANS[seed % len(PLANS)]
        self._is_plain = seed % ROUND < len(PLANS) and self._plan != "any"
        self._size = 3 if self._plan == "all" else self._size
        self._segment_bytes = self.rng.choice((SMALL_SEGMENT, SMALL_SEGMENT, 64 * 1024))
        self._segment_bytes = SMALL_SEGMENT if self._plan == "skipped" else self._segment_bytes
        self._absent: list[SimNode] = []
        self.network.received = lambda _board, _link: None  # `MemberChecks` knows only one history.
        self._tally = self.client_network.tally
        self._proofs = Proofs(self.client_network.violations)
        self._images: dict[SimNode, _Image] = {}
        self._appends = 0
        self._acknowledged: set[str] = set()
        self._must_stay: set[str] = set()
        """The events that the wait after a crash must save."""
        self._was_at_risk = False
        """Whether a quorum lacked one of those events."""
        self._contact_s = float("inf")
        self._reads: dict[tuple[str, str, int], str] = {}
        self._first_history = ""

    # -- observing -------------------------------------------------------------------------------

    def _watch(self, host: SimNode, node: Node) -> None:
        records = node._journal.read(node._journal.first_index - 1)
        self._proofs.started(host, (Entry(r.index, r.term, int(r.kind), bytes(r.payload)) for r in records))
        super()._watch(host, node)

    def _committed(self, host: SimNode, index: int, term: int, entry: Entry) -> None:
        self._proofs.committed(host, entry)

    def _check_members(self) -> None:
        """Does nothing, because only the end of a run shows whether a report was true."""

    def _held_by(self, hosts: list[SimNode]) -> set[str]:
        return {name for host in hosts for name in self._proofs.held[host]}

    # -- clients ---------------------------------------------------------------------------------

    async def _client(self) -> None:
        while not self._over:
            await asyncio.sleep(self.rng.random() * 0.2)
            if not self._quiet:
                await self.rng.choice((self._append, self._append, self._read))(self.rng.choice(self.nodes))

    async def _append(self, host: SimNode) -> bool:
        self._appends += 1
        name, stream = event_id(self._appends), self.rng.choice(STREAMS)
        new = [NewEvent("e", {"text": self.rng.randbytes(400).hex()}, event_id=name)]
        try:
            await self.client_network.call(
                host, lambda node: node.store(STORE).streams.append(stream, ANY_VERSION, new)
            )
        except ShoalError:
            return False
        self.trace(f"{host.board} acknowledges {name}")
        self._acknowledged.add(name)
        return True

    async def _read(self, host: SimNode) -> bool:
        """Makes a default read. Once all nodes are in contact, it must agree with the others under its history id."""
        stream, is_compared = self.rng.choice(STREAMS), self.loop.time() >= self._contact_s

        async def read(node: Node) -> tuple[Any, str]:
            page = await node.store(STORE).streams.read_page(stream, 0, 1_000 if is_compared else 1)
            return page.events, _history(node)

        try:
            events, history = await self.client_network.call(host, read)
        except ShoalError:
            return False
        self._tally["read compared"] += is_compared
        for event in events if is_compared else ():
            if self._reads.setdefault((history, stream, event.version), event.event_id) != event.event_id:
                wrong = f"{host.board} serves another event at {stream}@{event.version} of history {history}"
                self.client_network.violations.append(wrong)
                break
        return True

    # -- the course of a run -----------------------------------------------------------------------

    async def _main(self) -> None:
        self.boards.found(self._size)
        self._watching = self.loop.create_task(self._supervise())
        await self._eventually(self._serves, RECOVERY_S)
        self._first_history = _history(_running(self.operator.leader()))
        self.trace(f"the plan is {self._plan!r}")
        clients = [self.loop.create_task(self._client()) for _ in range(3)]
        await self._pass(self.rng.uniform(1, 4), faults=self.rng.random() < 0.5)
        await self._copy_and_go_on()
        await self._roll_back()
        await self.faults.heal()
        self._contact_s = self.loop.time() + CONTACT_S
        await self._within(WAIT_S + RECOVERY_S, self._serves)
        await asyncio.sleep(CONTACT_S + 1)
        self._over = True
        await asyncio.gather(*clients)
        await self._judge()

    def _chance(self, probability: float) -> bool:
        return not self._is_plain and self.rng.random() < probability

    async def _pass(self, seconds: float, *, faults: bool) -> None:
        await (self.faults.run(seconds, self.rng.choice((0.5, 2.0))) if faults else asyncio.sleep(seconds))

    async def _within(self, seconds: float, attempt: Callable[[], Awaitable[bool]]) -> bool:
        end_s = self.loop.time() + seconds
        while not (has_worked := await attempt()) and self.loop.time() < end_s:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.2)
        return has_worked

    async def _serves(self) -> bool:
        return (leader := self.operator.leader()) is not None and await self._append(leader)

    async def _has_dropped(self, index: int) -> bool:
        leader = self.operator.leader()
        return leader is not None and _running(leader).driver.core.log.first_index > index + 10

    async def _calm_down(self) -> None:
        """Heals all faults, and waits until the members have been connected for a while."""
        await self.faults.heal()
        for _ in range(2):
            await self._eventually(self._none_complains, WAIT_S + RECOVERY_S)
            await asyncio.sleep(CONTACT_S)

    async def _copy_and_go_on(self) -> None:
        rng, plan = self.rng, self._plan
        if plan == "last append":
            self._quiet = True
            await self._calm_down()
            await self._copy_disks(0, stops=False)
            await self._eventually(self._serves, RECOVERY_S)
            await asyncio.sleep(1)
            return
        if plan == "skipped":
            await self._calm_down()
            await self._copy_disks(0, stops=False)
            await self._skip_entries()
            return
        if plan == "early" or self._is_plain:
            await (
                self._calm_down()
            )  # The wait is only for the voters that were connected at the time of the copy.
        await asyncio.gather(
            self._copy_disks(3 * self._chance(0.35), stops=plan != "early" and self._chance(0.35)),
            self._pass(3, faults=plan != "early" and self._chance(0.4)),
        )
        if rng.random() < 0.5:
            await self._within(5, self._serves)
            self.faults.transfer()
        await self._within(5, self._serves)
        await self._pass(rng.uniform(0.2, 4), faults=self._chance(0.4))
        if plan in {"early", "follower"}:
            await self._calm_down()

    async def _skip_entries(self) -> None:
        """Keeps a minority away during two elections, and until the journals have dropped those entries."""
        self._absent = self.rng.sample(self.nodes, self._size // 2)
        await asyncio.gather(*map(self.faults.shut_down, self._absent))
        for _ in range(2):
            await self._eventually(self._serves, RECOVERY_S)
            self.faults.transfer()
            await asyncio.sleep(1)
        await self._within(30, partial(self._has_dropped, self._proofs.last_index + 30))
        for host in self._absent:
            _plug_in(host)
        await self._calm_down()

    async def _copy_disks(self, spread_s: float, *, stops: bool) -> None:
        """Copies each disk within `spread_s`, or all of them at one instant if that is 0."""

        async def copy(hosts: list[SimNode]) -> None:
            await asyncio.sleep(self.rng.random() * spread_s)
            if stops:
                await asyncio.gather(*map(self.faults.shut_down, hosts))
            for host in hosts:
                disk = host.copy_disk()
                self._tally["copy while running" if disk.lost_power else "copy after a stop"] += 1
                self._images[host] = _Image(disk, dict(self._proofs.commands[host]))
                self.trace(f"the disk of {host.board} is copied")
                if stops:
                    _plug_in(host)

        await asyncio.gather(*map(copy, [[host] for host in self.nodes] if spread_s else [self.nodes]))

    def _choose_disks(self) -> list[SimNode]:
        if self._plan == "follower":
            return [self.rng.choice([host for host in self.nodes if host is not self.operator.leader()])]
        if self._plan == "skipped":
            return [host for host in self.nodes if host not in self._absent]
        quorum = self._size // 2 + 1
        counts = {
            "all": 3,
            "any": self.rng.choice((1, 2, quorum, quorum, 3)),
            "early": self.rng.choice((1, quorum, quorum, quorum)),
        }
        return self.rng.sample(self.nodes, counts.get(self._plan, quorum))

    async def _roll_back(self) -> None:
        rng, plan, back = self.rng, self._plan, self._choose_disks()
        good = [host for host in self.nodes if host not in back]
        self._tally[f"{len(back)} of {self._size}"] += 1
        ways = {"follower": ["stays"], "early": ["loses power"], "last append": ["loses power"]}
        usual = ["loses power", "stops", "is cut off", *["stays"] * (plan == "any")]
        await asyncio.gather(*(self._leave(host, rng.choice(ways.get(plan, usual))) for host in good))
        for host in back:
            host.roll_back(self._images[host].disk)
            self._proofs.roll_back(host, self._images[host].commands)
        self._quiet = False
        self._leaders.clear()  # A repeated term is a fault only by its effects.
        if plan in {"early", "follower"}:
            await asyncio.gather(*(self._start(host, 1 if host in back else EARLY_S) for host in self.nodes))
            self._must_stay = self._acknowledged & self._held_by(good)
            self._was_at_risk = len(back) > len(good) and bool(self._must_stay - self._held_by(back))
            return
        await asyncio.gather(*(self._start(host, 1) for host in back))
        if plan != "any" or rng.random() < 0.5:
            await self._within(WAIT_S + 5, self._serves)
        has_faults = plan == "any" or (plan != "last append" and self._chance(0.5))
        if plan in {"late", "any"} and self._segment_bytes == SMALL_SEGMENT and rng.random() < 0.5:
            await self._within(20, partial(self._has_dropped, self._proofs.last_index))
        await self._pass(0.1 if plan == "skipped" else rng.choice((0.1, 2, 8)), faults=has_faults)
        for host in good:
            _plug_in(host)
        self.network.cuts.clear()
        await self._pass(rng.uniform(0, 4), faults=has_faults)

    async def _leave(self, host: SimNode, way: str) -> None:
        self.trace(f"{host.board} {way}")
        if way == "stops":
            await self.faults.shut_down(host)
        elif way == "loses power":
            host.unplugged = True
            host.power_off()
        elif way == "is cut off":
            others = [each.board for each in self.nodes if each is not host]
            self.network.cuts |= {pair for b in others for pair in ((host.board, b), (b, host.board))}

    async def _start(self, host: SimNode, within_s: float) -> None:
        async def is_open() -> bool:
            return host.node is not None

        await asyncio.sleep(self.rng.random() * within_s)
        _plug_in(host)
        await self._within(RECOVERY_S, is_open)

    # -- what must hold at the end -----------------------------------------------------------------

    async def _judge(self) -> None:
        if not await self._within(RECOVERY_S, self._serves):
            await self._check_standstill()
            return
        await self._eventually(self._have_settled, RECOVERY_S, "following or reporting a fork")
        leader = self.operator.leader()
        assert leader is not None
        lost = self._acknowledged - await self._events_of(leader)
        await self._check_disks_keep_their_events()
        has_finding = any(map(reports_fork, self.nodes))
        assert self._proofs.has_forked or not has_finding, "a fork is reported, but there is none"
        if self._plan == "follower":
            assert not lost, f"the rollback of one follower has cost {sorted(lost)}"
            assert not has_finding, "the rollback of one follower has raised the finding"
            self._tally["follower caught up"] += 1
        if self._plan == "early":
            assert not lost & self._must_stay, f"the wait has not saved {sorted(lost & self._must_stay)}"
            assert not has_finding, "the history has forked, although all nodes were back within the wait"
            self._tally["wait saved events"] += self._was_at_risk
        survivors = [host for host in self.nodes if lost & self._proofs.proved(host)]
        if survivors or has_finding:
            await self._check_fork(survivors)
        elif not lost:
            self._tally["no loss"] += 1
        else:
            is_held = lost & self._held_by(self.nodes)
            self._tally["silent: last append" if is_held else "silent: on no disk"] += 1
        await self._check_agreement()

    async def _have_settled(self) -> bool:
        """Whether each node either serves default reads or knows that it is on the other side of a fork."""
        return all([host.name in _outside(host) or await self._read(host) for host in self.nodes])

    async def _events_of(self, host: SimNode) -> set[str]:
        return {event.event_id for event in await self._everything(host)}

    async def _check_disks_keep_their_events(self) -> None:
        async def keeps(host: SimNode) -> bool:
            with suppress(ShoalError):
                return self._proofs.proved(host) & self._acknowledged <= await self._events_of(host)
            return False

        for host in self.nodes:
            await self._eventually(
                partial(keeps, host), 5, f"reading the events that {host.board} had proved"
            )

    async def _check_standstill(self) -> None:
        """Nobody serves. That is right only if too many members are known to run from old copies, and say so."""
        stale = [host for host in self.nodes if "an old copy of its card" in _view(host).get("status", "")]
        apart = [host for host in self.nodes if host not in stale and _outside(host)]
        assert stale, f"nobody serves; {self._describe_nodes()}"
        assert len(stale) + len(apart) > self._size // 2, f"nobody serves; {self._describe_nodes()}"
        await self._check_disks_keep_their_events()
        self._tally["old copies have no quorum"] += 1

    async def _check_fork(self, survivors: list[SimNode]) -> None:
        """Both sides must report the fork, also after restarts, until the owner has replaced the other side."""

        async def is_reported() -> bool:
            apart = [host.name for host in self.nodes if host.name in _outside(host)]
            serving = [host for host in self.nodes if host.name not in apart]
            return (
                bool(apart)
                and all(host.name in apart for host in survivors)
                and all(_outside(host) == sorted(apart) for host in serving)
                and all([await self._read(host) for host in serving])
                and all(host.node and _history(host.node) != self._first_history for host in serving)
            )

        await self._eventually(is_reported, RECOVERY_S, "reporting the fork under a new history id")
        leader = _running(self.operator.leader())
        history, apart = _history(leader), [host for host in self.nodes if host.name in _outside(host)]
        self._tally["fork compacted"] += any(
            _running(host).driver.core.log.last_index < leader.driver.core.log.first_index for host in apart
        )
        await asyncio.sleep(1)  # The proofs are saved in the background.
        await asyncio.gather(*(self._leave(h, self.rng.choice(("stops", "loses power"))) for h in self.nodes))
        for host in self.rng.sample(self.nodes, len(self.nodes)):
            await self._start(host, 0)
            # If the retirement is a node's last entry, a power cut can make it forget that this is committed. Until it
            # has a leader, its finding then names the same members without saying which side has the quorum.
            disputes = _view(host).get("disputed") == sorted(each.name for each in apart)
            assert _outside(host) or disputes, f"{host.board} has forgotten the fork at a restart"
        await self._eventually(is_reported, WAIT_S + RECOVERY_S, "reporting the fork after restarts")
        assert _history(_running(self.operator.leader())) == history, "a restart has changed the history id"
        await self._check_disks_keep_their_events()
        self._tally["fork found"] += 1
        for host in apart:
            order = self.rng.choice(("removed first", "lost first"))
            replacing = self.loop.create_task(self.operator.replace(host, order, same_name=True))
            await self._finish_replacements(replacing)
            self._tally["survivor replaced"] += 1

    async def _check_agreement(self) -> None:
        """In the end, all members vote, have the same events, and have no finding."""

        async def all_vote() -> bool:
            roles = [member["role"] for member in _view(self.nodes[0]).get("members", ())]
            return sorted(roles) == [*["follower"] * (self._size - 1), "leader"]

        for condition in (all_vote, self._none_complains, self._all_have_applied):
            await self._eventually(condition, RECOVERY_S)
        final = [await self._everything(host) for host in self.nodes]
        for host, events in zip(self.nodes, final, strict=True):
            assert events == final[0], f"{host.board} has other events than {self.nodes[0].board}"
            assert not _outside(host), f"{host.board} still has the finding"


def _plug_in(host: SimNode) -> None:
    host.unplugged = False
    if host.process is None:
        host.start()


def _running(host: SimNode | None) -> Node:
    assert host is not None, "no node leads"
    assert host.node is not None, f"{host.board} does not run"
    return host.node


def _history(node: Node) -> str:
    return node.store(STORE).history


def _view(host: SimNode) -> dict[str, Any]:
    return {} if host.cluster is None else host.cluster.view()


def _outside(host: SimNode) -> list[str]:
    """Returns the members that a node names in its finding `history-forked`."""
    return list(_view(host).get("forked", ()))


if __name__ == "__main__":
    main(int(sys.argv[1]), RollbackSimulation)
