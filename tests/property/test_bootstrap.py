"""Tests that bootstrap survives faults: no node joins two Raft groups, and all nodes start once the faults end."""

from __future__ import annotations

from collections.abc import Callable
from itertools import combinations
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from shoal.cluster.bootstrap import STABLE_MS
from shoal.raft.log import Member
from tests.support.fixtures.bootstrap import BootstrapNetwork
from tests.support.simulation.seeds import in_soak

NAMES = "abcd"
names = st.sampled_from(NAMES)
numbers = st.integers(0, 10_000)


def identities(members: tuple[Member, ...]) -> frozenset[tuple[str, bytes]]:
    return frozenset((member.node_id, member.incarnation) for member in members)


class BootstrapMachine(RuleBasedStateMachine):
    """Four nodes.

    Messages are lost, duplicated or delayed, and nodes crash, are wiped, and discover or lose each other.
    """

    @initialize(expect=st.integers(2, 3), odd=st.none() | names)
    def begin(self, expect: int, odd: str | None) -> None:
        self.fleet = BootstrapNetwork(*NAMES, expect=expect)
        if odd is not None:
            self.fleet.boards[odd].expect = 5 - expect
            self.fleet.boards[odd].crash()
        self.promised: set[tuple[tuple[str, bytes], tuple[Member, ...]]] = set()

    @rule(one=names, other=names)
    def meet(self, one: str, other: str) -> None:
        self.fleet.meet(one, other)

    @rule(group=st.sets(names, min_size=2, max_size=3))
    def see_only(self, group: set[str]) -> None:
        """Partitions the network, so that the nodes in `group` reach only each other."""
        for one in group:
            for other in NAMES:
                self.fleet.boards[one].machine.lost(other, self.fleet.now_ms)
            for other in sorted(group):
                self.fleet.meet(one, other)

    @rule(one=names, other=names)
    def lose_contact(self, one: str, other: str) -> None:
        self.fleet.boards[one].machine.lost(other, self.fleet.now_ms)

    @rule(name=names)
    def save(self, name: str) -> None:
        node = self.fleet.boards[name]
        node.save()
        if node.saved is not None:
            self.promised.add(((name, node.own.incarnation), node.saved.members))

    @rule(name=names)
    def send(self, name: str) -> None:
        self.fleet.send(name)

    @rule(stuck=st.sets(names), deliveries=st.lists(numbers, max_size=12))
    def work(self, stuck: set[str], deliveries: list[int]) -> None:
        """Advances every node by one tick, and then delivers some messages in any order.

        The nodes in `stuck` have a hung disk, and save nothing.
        """
        for name in NAMES:
            self.tick(name)
            if name not in stuck:
                self.save(name)
            self.send(name)
        for number in deliveries:
            if self.fleet.wire:
                self.fleet.deliver(number % len(self.fleet.wire), again=number % 5 == 4)

    @precondition(lambda self: self.fleet.wire)
    @rule(number=numbers, again=st.booleans())
    def deliver(self, number: int, again: bool) -> None:
        self.fleet.deliver(number % len(self.fleet.wire), again=again)

    @precondition(lambda self: self.fleet.wire)
    @rule(number=numbers)
    def drop(self, number: int) -> None:
        self.fleet.wire.pop(number % len(self.fleet.wire))

    @precondition(lambda self: self.fleet.wire)
    @rule()
    def deliver_all(self) -> None:
        for _ in range(len(self.fleet.wire)):
            self.fleet.deliver(0)

    @rule(name=names)
    def tick(self, name: str) -> None:
        self.fleet.now_ms += STABLE_MS
        self.fleet.tick(name)

    @rule(name=names)
    def crash(self, name: str) -> None:
        self.fleet.boards[name].crash()

    @rule(name=names, file_stays=st.booleans())
    def wipe(self, name: str, file_stays: bool) -> None:
        """Wipes a node's data.

        With `file_stays`, its bootstrap file survives, as it does when only the journal is corrupt.
        """
        node = self.fleet.boards[name]
        saved = node.saved if file_stays else None
        node.wipe(name)
        node.saved = saved
        node.crash()

    @rule(
        group=st.sets(names, min_size=2, max_size=3),
        rounds=st.integers(1, 4),
        early=st.none() | names,
        late=st.none() | names,
        power=st.booleans(),
    )
    def nearly_begin(
        self, group: set[str], rounds: int, early: str | None, late: str | None, power: bool
    ) -> None:
        """Runs a few fault-free rounds of the bootstrap protocol among the nodes in `group`.

        The data of node `early` is wiped before the rounds, unnoticed by its peers. Node `late` is wiped afterwards.
        """
        self.see_only(group)
        if early in group:
            self.fleet.boards[early].wipe(early)
            for other in sorted(group):
                self.fleet.meet(early, other)
        for _ in range(rounds):
            self.work(set(), [0] * 20)
        if power:
            for name in sorted(group):
                self.crash(name)
        if late in group:
            self.fleet.boards[late].wipe(late)

    @invariant()
    def no_two_groups_share_a_node(self) -> None:
        for one, other in combinations(self.fleet.begun, 2):
            assert not identities(one) & identities(other), "two groups share a node"

    @invariant()
    def a_group_begins_only_with_all_promises(self) -> None:
        for members in self.fleet.begun:
            for each in identities(members):
                assert (each, members) in self.promised, "begun without a durable promise"


TestBootstrap = pytest.mark.slow(BootstrapMachine.TestCase)
TestBootstrap.settings = settings(
    max_examples=in_soak(400), stateful_step_count=40, suppress_health_check=[HealthCheck.too_slow]
)

Step = Callable[[BootstrapNetwork], Any]


def _deliver(number: int, again: bool) -> Step:
    return lambda fleet: fleet.deliver(number % len(fleet.wire), again=again) if fleet.wire else None


def _drop(number: int) -> Step:
    return lambda fleet: fleet.wire.pop(number % len(fleet.wire)) if fleet.wire else None


def _node_step(name: str, what: str) -> Step:
    return lambda fleet: getattr(fleet.boards[name], what)()


steps: st.SearchStrategy[Step] = st.one_of(
    st.builds(_deliver, numbers, st.booleans()),
    st.builds(_drop, numbers),
    st.just(lambda fleet: [fleet.deliver(0) for _ in range(len(fleet.wire))]),
    st.builds(_node_step, st.sampled_from("abc"), st.sampled_from(["crash", "save"])),
    st.builds(lambda name: lambda fleet: fleet.send(name), st.sampled_from("abc")),
    st.builds(
        lambda one, other: lambda fleet: fleet.meet(one, other),
        st.sampled_from("abc"),
        st.sampled_from("abc"),
    ),
    st.just(lambda fleet: fleet.meet_all()),
    st.builds(lambda names: lambda fleet: _work(fleet, names), st.sets(st.sampled_from("abc"), min_size=1)),
)


def _work(fleet: BootstrapNetwork, who: set[str]) -> None:
    """Lets the given nodes run their timers, save their state and send their messages."""
    fleet.now_ms += STABLE_MS
    for name in sorted(who):
        fleet.tick(name)
        fleet.boards[name].save()
        fleet.send(name)


@given(st.lists(steps, max_size=30))
def test_all_nodes_start_one_cluster_once_the_network_heals(history: list[Step]) -> None:
    fleet = BootstrapNetwork("a", "b", "c")
    fleet.meet_all()
    for step in history:
        step(fleet)
    fleet.wire.clear()
    fleet.meet_all()
    fleet.settle()
    assert fleet.groups() == [["a", "b", "c"]] * 3
    assert len(fleet.begun) == 1
