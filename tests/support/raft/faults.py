"""One run of the Raft simulation: inject random faults, repair them, and check that the cluster makes progress."""

from __future__ import annotations

from collections.abc import Callable

from shoal.raft.errors import ChangeRefused, NotLeader
from tests.support.raft.simulation import SimBoard, Simulation

FAULTS_MS = 15_000
LEADER_MS = 15_000
"""The time that a repaired cluster has to elect a leader: three times the longest election timeout."""
COMMIT_MS = 20_000


def run_simulation(seed: int, trace: Callable[[str], None] | None = None) -> Simulation:
    """Run one simulation. Raises an AssertionError that names the invariant if one is violated."""
    scenario = Scenario(seed, trace)
    try:
        scenario.inject_faults()
        scenario.recover()
    except AssertionError as error:
        scenario.sim.note(f"BROKEN: {error}")
        raise
    return scenario.sim


class Scenario:
    """Schedules faults, client requests and membership changes at times drawn from the seed."""

    def __init__(self, seed: int, trace: Callable[[str], None] | None) -> None:
        self.sim = Simulation(seed, trace)
        self.random = self.sim.random
        self.faults = [
            *[self._crash] * 4,
            *[self._partition] * 3,
            *[self._hang] * 2,
            self._transfer,
            self._step_down,
            self._compact,
            self._compact,
            self._connections_break,
        ]

    # -- faults ----------------------------------------------------------------------------------

    def inject_faults(self) -> None:
        sim = self.sim
        self._every(self.random.randrange(20, 200), sim.propose)
        self._every(self.random.randrange(50, 300), sim.read)
        if self.random.random() < 0.7:
            self._every(self.random.randrange(300, 2_000), sim.change_members)
        self._every(self.random.randrange(200, 1_500), self._inject_fault)
        sim.run_until(FAULTS_MS)

    def _every(self, ms: int, do: Callable[[], None]) -> None:
        def again() -> None:
            if self.sim.faulty:
                do()
                self.sim.after(self.random.randrange(2 * ms), again)

        self.sim.after(ms, again)

    def _inject_fault(self) -> None:
        self.random.choice(self.faults)()

    def _choose_board(self) -> SimBoard:
        """Choose a board at random, preferring the leader because its faults matter most."""
        leaders = self.sim.leaders()
        if leaders and self.random.random() < 0.4:
            return leaders[0][0]
        return self.random.choice(list(self.sim.boards.values()))

    def _crash(self) -> None:
        sim = self.sim
        crashed = [self._choose_board()] if self.random.random() < 0.8 else sim.up()
        for board in crashed:
            sim.crash(board)
            sim.after(self.random.randrange(20, 4_000), lambda board=board: sim.start(board))
            if self.random.random() < 0.6:
                sim.after(20, lambda board=board: self._report_disconnect(board))

    def _report_disconnect(self, gone: SimBoard) -> None:
        """Report to all running nodes that their connections to `gone` have closed."""
        for board in self.sim.up():
            assert board.node is not None
            now_ms = board.clock(self.sim.now_ms)
            board.node.leader_lost(gone.name, now_ms)
            self.sim.process_ready(board)

    def _partition(self) -> None:
        sim = self.sim
        if self.random.random() < 0.3:
            cut = {
                (self._choose_board().name, self._choose_board().name)
                for _ in range(self.random.randrange(1, 6))
            }
        else:
            here = {name for name in sim.boards if self.random.random() < 0.5} or {self._choose_board().name}
            there = set(sim.boards) - here
            both = self.random.random() < 0.7
            cut = {(a, b) for a in here for b in there} | {(b, a) for a in here for b in there if both}
        sim.cuts |= cut
        sim.note("cut: " + ", ".join(f"{a}>{b}" for a, b in sorted(cut)))
        sim.after(self.random.randrange(300, 5_000), lambda: self._heal(cut))

    def _heal(self, cut: set[tuple[str, str]]) -> None:
        self.sim.cuts -= cut
        self.sim.note("healed: " + ", ".join(f"{a}>{b}" for a, b in sorted(cut)))

    def _hang(self) -> None:
        board = self._choose_board()
        board.hung_until_ms = self.sim.now_ms + self.random.randrange(500, 6_000)
        self.sim.note(f"{board.name}'s disk hangs until {board.hung_until_ms}")

    def _transfer(self) -> None:
        for board, node in self.sim.leaders():
            try:
                chosen = node.transfer(None, board.clock(self.sim.now_ms))
            except (NotLeader, ChangeRefused) as refusal:
                self.sim.note(f"{board.name} cannot transfer leadership: {refusal}")
                continue
            self.sim.note(f"{board.name} transfers leadership to {chosen}")
            self.sim.process_ready(board)

    def _step_down(self) -> None:
        for board, node in self.sim.leaders():
            self.sim.note(f"{board.name} steps down")
            node.step_down()
            self.sim.process_ready(board)

    def _compact(self) -> None:
        for board in self.sim.up():
            self.sim.compact(board)

    def _connections_break(self) -> None:
        self._report_disconnect(self._choose_board())

    # -- recovery --------------------------------------------------------------------------------

    def recover(self) -> None:
        """Repair all faults, then check that a leader is elected, commands commit and no entry is lost."""
        sim = self.sim
        sim.note("all faults are repaired")
        sim.faulty = False
        sim.cuts.clear()
        for board in sim.boards.values():
            board.hung_until_ms = 0
            sim.start(board)
        assert sim.run_until(sim.now_ms + LEADER_MS, self._has_serving_leader), "liveness: no leader"
        acknowledged = sim.invariants.acknowledgements
        until_ms = sim.now_ms + COMMIT_MS

        def propose_again() -> None:
            if sim.now_ms < until_ms:
                sim.propose()
                sim.after(500, propose_again)

        propose_again()
        sim.read()
        assert sim.run_until(until_ms, lambda: sim.invariants.acknowledgements >= acknowledged + 3), (
            "liveness: nothing is committed"
        )
        until_ms = sim.now_ms
        assert sim.run_until(sim.now_ms + COMMIT_MS, self._all_agree), "liveness: a member does not catch up"
        for board in self._members():
            sim.invariants.nothing_lost(board.name, board.journal)
        sim.run_until(sim.now_ms + 12_000)
        for board in sim.boards.values():
            assert not board.reads, f"liveness: reads of {board.name} never complete"

    def _has_serving_leader(self) -> bool:
        return any(node.serves for _, node in self.sim.leaders())

    def _members(self) -> list[SimBoard]:
        _, configuration = self.sim.invariants.configuration_at(self.sim.invariants.last)
        return [self.sim.boards[member.node_id] for member in configuration.members]

    def _all_agree(self) -> bool:
        return all(board.applied == self.sim.invariants.last for board in self._members())
