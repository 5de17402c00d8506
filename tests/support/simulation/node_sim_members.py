"""Replaces simulated nodes and their keys as an operator does, and checks whom the nodes take for members."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from shoal.cluster.members import Membership
from shoal.consensus import log_io
from shoal.errors import ShoalError
from shoal.node.node import Node
from shoal.peers.link import Link
from shoal.raft import progress
from shoal.raft.entries import LogView
from shoal.raft.log import Configuration, Member
from shoal.raft.membership import is_retired, voters
from shoal.security.certificates import key_hash_of, make_ca
from shoal.security.identity import KEY_FILE, issue
from shoal.storage.journal.segment import Identity
from tests.support.simulation.node_sim_clients import ClientNetwork
from tests.support.simulation.sim_node import SimNode

GRACE_TICKS = 2
"""How many seconds a member may take to close the connection of a node that has just lost its rights."""


@contextmanager
def small_batches(in_flight: int, batch_bytes: int) -> Iterator[None]:
    """Limits what a leader sends at once, so that a short history takes as many round trips as a long one does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(progress, "IN_FLIGHT_MESSAGES", in_flight)
        patch.setattr(log_io, "FETCH_BYTES", batch_bytes)
        patch.setattr(LogView, "from_index", partialmethod(LogView.from_index, max_bytes=batch_bytes))
        yield


class Boards:
    """All boards of a run, and their keys. Clients and faults use those that are `in_service`."""

    def __init__(self, directory: Path, rng: random.Random, make: Callable[[Path, str], SimNode]) -> None:
        self.all: list[SimNode] = []
        self.in_service: list[SimNode] = []
        self._directory = directory
        self._rng = rng
        self._make = make
        self._authority = make_ca("sim")

    def found(self, size: int) -> None:
        """Starts a cluster of `size` nodes."""
        nodes = [self.add() for _ in range(size)]
        members = [
            Member(
                node.name,
                self._rng.randbytes(16),
                key_hash=key_hash_of(key_of(node)),
                addresses=(node.address,),
            )
            for node in nodes
        ]
        for node, member in zip(nodes, members, strict=True):
            node.found(members, Identity("sim", node.name, member.incarnation))
            node.start()

    def add(self, name: str | None = None, key: bytes | None = None) -> SimNode:
        """Puts a board with an empty node into service, without starting it. The defaults are a new name and key."""
        number = len(self.all) + 1
        name = name or f"n{number}"
        node = self._make(self._directory / f"{name}.board{number}", name)
        self.give_key(node, key)
        self.all.append(node)
        self.in_service.append(node)
        return node

    def give_key(self, node: SimNode, key: bytes | None = None) -> None:
        """Writes a key, by default a new one that the seed determines, and its certificate."""
        new = Ed25519PrivateKey.from_private_bytes(self._rng.randbytes(32))
        shutil.rmtree(node.tls_dir, ignore_errors=True)
        node.tls_dir.mkdir(parents=True)
        (node.tls_dir / KEY_FILE).write_bytes(
            key or new.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        )
        issue(self._authority, node.name, node.tls_dir)


def key_of(node: SimNode) -> bytes:
    """The private key in a node's directory."""
    return (node.tls_dir / KEY_FILE).read_bytes()


class Operator:
    """Replaces nodes while faults go on, and repeats each command until it has worked. `step` is the current one."""

    def __init__(self, boards: Boards, clients: ClientNetwork, rng: random.Random) -> None:
        self._boards = boards
        self._nodes = boards.in_service
        self._clients = clients
        self._rng = rng
        self._steps = 0
        self.step = ""

    async def run(self, replacements: int) -> None:
        """Replaces that many nodes, one after the other."""
        if replacements and self._rng.random() < 0.25:
            await self._replace_around(self._rng.choice(self._nodes), replacements)
            return
        for _ in range(replacements):
            await asyncio.sleep(self._rng.random() * 4)
            old = self._rng.choice((self._nodes[0], self._rng.choice(self._nodes), self.leader()))
            order = self._rng.choice(("added first", "removed first", "lost first"))
            same_name = order != "added first" and self._rng.random() < 0.6
            await self.replace(old if old in self._nodes else self._nodes[0], order, same_name=same_name)
            if self._rng.random() < 0.3:
                await self._renew_key(self._rng.choice(self._nodes))

    async def _replace_around(self, absent: SimNode, replacements: int) -> None:
        """Replaces the others while one member is off. When it returns, it may know none of the members."""
        await asyncio.sleep(self._rng.random() * 4)
        self._clients.tally["member misses replacements"] += 1
        _unplug(absent)
        for _ in range(replacements):
            old = next(node for node in self._nodes if node is not absent)
            await self.replace(old, "added first", same_name=False)
        self._plug_in(absent)

    async def replace(self, old: SimNode, order: str, *, same_name: bool) -> None:
        """Replaces a node with an empty one. `order` is "added first", "removed first" or "lost first"."""
        rng, tally = self._rng, self._clients.tally
        tally.update((order, "old name" if same_name else "new name"))
        tally["leader replaced"] += old is self.leader()
        if order == "removed first":
            await self._remove(old)
        if order == "lost first" or same_name:
            _unplug(old)
        new = self._boards.add(old.name, rng.choice((key_of(old), None))) if same_name else self._boards.add()
        new.start()
        if rng.random() < 0.7:
            await self._command(lambda members: members.transfer(self._nodes[-2].name))
        tally["later member leads"] += self.leader() in self._boards.all[len(self._nodes) - 1 :]
        await self._until(
            f"add {new.board}",
            lambda members: _member(members, new) is not None,
            lambda members: members.add(new.name),
        )
        await self._until(f"{new.board} votes", lambda members: _votes(members, new))
        if order != "removed first" and not same_name:
            await self._remove(old)
        self._nodes.remove(old)
        old.faults = old.usual
        if rng.random() < 0.4:
            _unplug(old)
        elif old.unplugged:
            tally["former member returns"] += 1
            self._plug_in(old)

    def _plug_in(self, node: SimNode) -> None:
        self._clients.trace(f"{node.board} returns")
        node.unplugged = False
        node.start()

    async def _remove(self, node: SimNode) -> None:
        await self._until(
            f"remove {node.board}",
            lambda members: _committed(members).find(node.name) is None,
            lambda members: members.remove(node.name),
        )

    async def _renew_key(self, node: SimNode) -> None:
        """Gives a node a new key. Sometimes the former key files then come back, until the operator renews again."""
        former = key_of(node)
        await self._issue_new_key(node)
        self._clients.tally["key renewed"] += 1
        if self._rng.random() < 0.5:
            self._clients.tally["retired key returns"] += 1
            self._clients.trace(f"{node.board} gets its former key back")
            self._boards.give_key(node, former)
            if node.process is not None:
                node.power_off()
                node.start()
            await asyncio.sleep(4)
            await self._issue_new_key(node)

    async def _issue_new_key(self, node: SimNode) -> None:
        self._boards.give_key(node)
        key_hash = key_hash_of(key_of(node))

        async def reload(_node: Node) -> None:
            if node.cluster is not None:
                await node.cluster.keys.poll()

        with suppress(ShoalError):
            await self._clients.call(node, reload)
        await self._until(
            f"{node.board} has a new key",
            lambda members: any(member.key_hash == key_hash for member in _committed(members).members),
        )

    def leader(self) -> SimNode | None:
        """The node that leads in the highest term, if any."""
        leading = [host for host in self._boards.all if host.node is not None and host.node.driver.serves]
        return max(leading, key=lambda host: host.node.driver.term if host.node else 0, default=None)

    async def _command(self, command: Callable[[Membership], Awaitable[Any]]) -> None:
        """Runs a command on the leader, if there is one. A refusal goes into the trace."""
        leader = self.leader()

        async def run(_node: Node) -> None:
            if leader is not None and leader.cluster is not None:
                await command(leader.cluster.members)

        if leader is not None:
            try:
                await self._clients.call(leader, run)
            except ShoalError as error:
                self._clients.trace(f"{leader.board} refuses the operator: {error}")
                new = self._boards.all[-1]
                # A new leader has discarded the addition of a node that had already got data.
                if "contains data" in str(error) and new.node and new.node.driver.configuration.members:
                    new.start_empty()

    async def _until(
        self,
        step: str,
        done: Callable[[Membership], bool],
        command: Callable[[Membership], Awaitable[Any]] | None = None,
    ) -> None:
        self._steps += 1
        self.step = f"step {self._steps}: {step}"
        self._clients.trace(self.step)
        while (leader := self.leader()) is None or leader.cluster is None or not done(leader.cluster.members):
            if command is not None:
                await self._command(command)
            await asyncio.sleep(0.2)


def _unplug(node: SimNode) -> None:
    node.unplugged = True
    node.power_off()


def _committed(members: Membership) -> Configuration:
    return members._driver.core.log.committed_configuration


def _member(members: Membership, node: SimNode) -> Member | None:
    """The committed member that runs on a board, as opposed to a former member of the same name."""
    found = _committed(members).find(node.name)
    return found if found is not None and node.address in found.addresses else None


def _votes(members: Membership, node: SimNode) -> bool:
    found = _member(members, node)
    return found is not None and found.voter


class MemberChecks:
    """Compares what the nodes believe with the latest configuration that any of them has seen committed."""

    def __init__(self, boards: Boards, violations: list[str]) -> None:
        self._boards = boards
        self._violations = violations
        self._commit = -1
        self._latest = self._earlier = Configuration()
        self._ever: set[tuple[str, bytes]] = set()
        self._added: set[tuple[str, bytes]] = set()
        """The nodes that a leader has added to its log, whether or not that is committed."""
        self._allowed_at: dict[Link, int] = {}
        """For each open link, its age when its peer last had the right to use it."""
        self._open: dict[Link, str] = {}

    def _update(self) -> None:
        for host in self._boards.all:
            if host.node is not None:  # Its leader may have lost power before anybody looked.
                self._added |= _identities(host.node.driver.core.configuration)
            if host.node is not None and (log := host.node.driver.core.log).commit > self._commit:
                if log.committed_configuration != self._latest:
                    self._earlier = self._latest
                self._commit, self._latest = log.commit, log.committed_configuration
                self._ever |= _identities(self._latest)

    def _was_removed(self, identity: tuple[str, bytes]) -> bool:
        return identity in self._ever and identity not in _identities(self._latest)

    def voters(self) -> list[str]:
        """The names of the committed voters, sorted."""
        self._update()
        return sorted(voters(self._latest))

    def check_removals(self) -> None:
        """No node may conclude that it was removed, unless its removal is committed."""
        self._update()
        # The rights of a silent peer must be followed too, or its grace would count from its last message.
        self._open = {link: board for link, board in self._open.items() if link.ready}
        for link, board in self._open.items():
            if link.age_ticks != self._allowed_at[link]:
                self.check_link(board, link)
        for host in self._boards.all:
            if host.cluster is not None and host.node is not None and host.cluster.monitor.removed:
                own = host.node.driver.own
                wrong = f"{host.board} says that it was removed, but it was not"
                if not self._was_removed((own.node_id, own.incarnation)) and wrong not in self._violations:
                    self._violations.append(wrong)

    def check_link(self, board: str, link: Link) -> None:
        """A member with the latest configuration accepts nothing from a removed node or a retired key.

        A connection that is already open may last until the member's next check, which is once a second. After a
        restart, a member does not know that its last configuration is committed, but it knows that of earlier ones.
        """
        node = next(host.node for host in self._boards.all if host.board == board)
        if node is None or link.dialled or not link.ready or link.peer is None:
            return
        self._update()
        log, hello = node.driver.core.log, link.peer.hello
        known = self._latest if log.committed_configuration == self._latest else self._earlier
        own, peer = (node.driver.own.node_id, node.driver.own.incarnation), (hello.node_id, hello.incarnation)
        is_current = log.configuration == self._latest and own in _identities(self._latest)
        is_removed = self._was_removed(peer) and peer not in _identities(known)
        has_retired_key = all(is_retired(each, link.peer.key_hash) for each in (known, self._latest))
        # The operator may add a board with the key of a removed one, and members learn of that before it is committed.
        has_retired_key &= peer not in self._added - self._ever
        if not (is_current and (is_removed or has_retired_key)):
            self._allowed_at[link], self._open[link] = link.age_ticks, board
        elif link not in self._allowed_at or link.age_ticks > self._allowed_at[link] + GRACE_TICKS:
            self._violations.append(
                f"{board} accepts messages from {link.address}, which was removed or has a retired key"
            )


def _identities(configuration: Configuration) -> set[tuple[str, bytes]]:
    return {(member.node_id, member.incarnation) for member in configuration.members}
