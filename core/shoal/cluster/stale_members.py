"""Recognises members whose data is an old copy, and members that run on other hardware than before.

An old copy of a card lacks entries that the member has acknowledged, and votes that it has cast. Every member remembers
the last process of each other member, so it can refuse an older one. The refused member then announces in each hello
that it has forgotten entries. It neither votes nor counts towards a quorum, and the leader makes it a learner. When it
has received all committed entries, it can become a voter again.

A member that runs on other hardware waits until an operator accepts it on any board. From then on it announces the
acceptance itself in each hello. So accepting needs no leader, and members that are away learn of it later.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from shoal.cluster.identity_conflicts import SILENT_MS, TWINS_MAX, DuplicateIdentities, Moves, why_it_waits
from shoal.cluster.member_starts import MemberProcesses, StartsRecord, load_record, save_record
from shoal.cluster.members import Membership
from shoal.errors import InvalidRequest, NoLeader, Unavailable
from shoal.node.node import Node
from shoal.peers.hello import (
    COPIED,
    FORGOTTEN,
    MOVED,
    STARTS_MAX,
    Hardware,
    Hello,
    PeerSeen,
    ProcessInstance,
    Refusal,
)
from shoal.peers.known_peers import next_boot
from shoal.peers.transport import PeerTransport
from shoal.raft.membership import voters
from shoal.raft.messages import AskVote, Message
from shoal.raft.state import Own
from shoal.storage.disk.workers import run_job
from shoal.system.hardware import digests

UNSURE_S: Final = 1.0
"""A member does not vote for this long after its start, unless all voters have accepted its hello before: one of them
may know that its data is an old copy."""
LIVING_TICKS: Final = 2
"""A process is alive if it still sends messages this long after another one has connected with the same identity."""
ACCEPT_S: Final = 10.0
"""How long a board may take to hear that it was accepted on other hardware."""
POLL_S: Final = 0.05
BUSY: Final = "busy"
_TWO: Final = 2

_log: Final = logging.getLogger("shoal.cluster")


class StaleMemberDetector:
    """Recognises the peers of a node, and the node itself. `life` is what the node announces in its hello."""

    def __init__(self, node: Node, members: Membership, transport: PeerTransport) -> None:
        self._node = node
        self._driver = node.driver
        self._members = members
        self._transport = transport
        self._lives = MemberProcesses()
        self._saved = StartsRecord()
        self._sure = False
        self._unsure: asyncio.TimerHandle | None = None
        self._asked: dict[str, AskVote] = {}
        self._work: asyncio.Task[None] | None = None
        self._came: dict[bytes, int] = {}
        self._copies: dict[str, DuplicateIdentities] = {}
        self._copied = ""
        self._copied_ms = 0
        self._moves = Moves(self._now_ms)
        self._accepted: tuple[bytes, ...] = ()
        self._told_by = ""
        self._later_boot: int | None = None
        """The number of a later start that a peer has reported, until it is saved."""
        self._said = ""
        self.life = ProcessInstance(node.means.entropy(8))

    async def begin(self) -> None:
        """Count this start durably, before any peer is contacted. Raises OSError."""
        helper, data_dir = self._node.helper, self._node.config.data_dir
        self._saved = await run_job(helper, partial(load_record, data_dir))
        self._lives.restore(self._saved.lives)
        boot = await run_job(helper, partial(next_boot, data_dir))
        self._live_on(boot, self._saved.starts, forgot=self._saved.forgot)
        self._look_at_hardware(await run_job(helper, self._node.means.serials))
        await self._save(forgot=self._saved.forgot)
        self._unsure = asyncio.get_running_loop().call_later(UNSURE_S, self._be_sure)
        self._reckon()

    def _live_on(self, boot: int, before: tuple[tuple[int, bytes], ...], *, forgot: bool) -> None:
        starts = (*before, (boot, self.life.run))[-STARTS_MAX:]
        self.life = msgspec.structs.replace(self.life, boot=boot, starts=starts, forgot=forgot)

    def _look_at_hardware(self, serials: Sequence[str]) -> None:
        """Wait for acceptance if this node is one of several members and its data was on another machine before."""
        own, self._accepted = self._driver.own, self._saved.accepted
        found = digests(serials, own.incarnation)
        self._say_of_hardware(digests=found, accepted=not set(found).isdisjoint(self._accepted))
        is_one_of_many = self._members.is_member(*_key(own)) and not self._driver.core.is_alone
        if is_one_of_many and self._lives.has_moved(*_key(own), self.life.hardware):
            self._say_of_hardware(waits=True)
        else:
            self._lives.keep(*_key(own), self.life)

    def _say_of_hardware(self, **changes: Any) -> None:
        hardware = msgspec.structs.replace(self.life.hardware, **changes)
        self.life = msgspec.structs.replace(self.life, hardware=hardware)

    # -- the others ------------------------------------------------------------------------------

    def objection(self, seen: PeerSeen) -> Refusal | None:
        """Why a member may not take part now; None if it may.

        With two voters an old copy is no danger: both have acknowledged every committed entry, so the other one has it.
        """
        if not self._members.is_member(seen.hello.node_id, seen.hello.incarnation):
            return None
        if not self._lives.is_last(seen):
            if copied := self._objection_to_copy(seen):
                return copied
            objection = self._lives.objection(seen)
            if objection is not None and len(voters(self._members.configuration)) > _TWO:
                return objection
        if seen.hello.life.hardware.waits or self._lives.has_moved(
            *_key(seen.hello), seen.hello.life.hardware
        ):
            member = self._members.find(seen.hello.node_id)
            return self._moves.refuse(seen, () if member is None else member.addresses)
        return None

    def _objection_to_copy(self, seen: PeerSeen) -> Refusal | None:
        """Two processes have one identity: refuse the second until the connections of the first have ended.

        If the first one still sends messages after a while, both are alive, and one of them runs on a copied card.
        After a power cut the first one is silent, and its connections end soon.
        """
        life, node_id = seen.hello.life, seen.hello.node_id
        other = self._transport.other_heard(seen)
        if life.boot == 0 or other is None:
            self._came.pop(life.run, None)
            return None
        heard, address = other
        if len(self._came) >= TWINS_MAX:
            self._came.clear()
        came = self._came.setdefault(life.run, self._transport.ticks)
        if heard < came + LIVING_TICKS:
            return Refusal(BUSY, f"an earlier connection of {node_id} has not ended yet")
        copies = self._copies.setdefault(
            node_id, DuplicateIdentities(f"{node_id}, which is at {address}", self._now_ms)
        )
        copies.receive(seen)
        return Refusal(COPIED, copies.conflict(), life.boot)

    def conflict(self) -> str:
        """A text for the operator about copied members and members on other hardware; empty if there are none."""
        found = {node_id: copies for node_id, copies in self._copies.items() if copies.addresses()}
        self._copies = found
        copied = next((copies.conflict() for copies in found.values()), "")
        return copied or self._why_it_waits() or self.who_waits()

    def who_waits(self) -> str:
        """A text for the operator about another member that waits to be accepted; empty if none does."""
        return self._moves.conflict()

    def meet(self, seen: PeerSeen) -> bool:
        """Handle the hello of a node. False if it must not be treated as the member whose identity it has."""
        own, accepts = self.life.hardware, seen.hello.life.hardware.accepts
        told = not (own.accepted or set(accepts).isdisjoint(own.digests))
        if told and self._is_known(seen.hello.node_id):
            self._start(self._accept_own)
        if self.objection(seen) is not None:
            return False
        self._moves.take(seen.hello.node_id)
        if seen.hello.life.forgot or self._lives.objection(seen) is not None:
            self._driver.core.has_forgotten(seen.hello.node_id, self._now_ms())
        if self._members.is_member(seen.hello.node_id, seen.hello.incarnation):
            self._lives.remember(seen)
        return True

    def counts(self, sender: str, message: Message) -> bool:
        """Whether a Raft message may be processed now.

        No message is processed while this node waits to be accepted on other hardware, and none from a voter that has
        forgotten entries until it is a learner. A node that has forgotten entries does not answer members of an earlier
        release, because they would count its answers. Requests for votes that come before this node may vote are kept.
        """
        if self.life.hardware.waits:
            return False
        if not self._sure and isinstance(message, AskVote):
            self._asked[sender] = message
            return False
        seen = self._members.met.get(sender)
        if self.life.forgot and (seen is None or seen.hello.life.boot == 0):
            return False
        return not self._members.has_forgotten(sender) or sender not in voters(self._members.configuration)

    # -- this node -------------------------------------------------------------------------------

    def refused(self, node_id: str, refusal: Refusal) -> None:
        """A peer has refused this node. One member's word that it has forgotten entries is enough."""
        if refusal.reason not in {FORGOTTEN, COPIED, MOVED} or not self._is_known(node_id):
            return
        if refusal.reason == MOVED:
            self._wait()
            return
        if refusal.reason == COPIED:  # the original has confirmed more since
            self._copied, self._copied_ms = refusal.detail, self._now_ms()
        if not self.life.forgot:
            self._told_by = node_id
            self._later_boot = max(refusal.number, self._later_boot or 0)
            self._reckon()
            self._start(self._forget)

    def _is_known(self, node_id: str) -> bool:
        return self._members.find(node_id) is not None

    def _wait(self) -> None:
        """A peer remembers this node on other hardware: wait for acceptance, and announce that to all peers."""
        if not (self.life.hardware.waits or self.life.hardware.accepted):
            self._say_of_hardware(waits=True)
            self._reckon()
            asyncio.get_running_loop().call_soon(self._transport.greet_again)

    async def _accept_own(self) -> None:
        """An operator has accepted that this node runs on other hardware now."""
        self._accepted = self.life.hardware.digests
        self._lives.keep(*_key(self._driver.own), self.life)
        await self._save(forgot=self.life.forgot)
        self._say_of_hardware(waits=False, accepted=True)
        self._reckon()
        _log.warning("this board is accepted on other hardware than before")
        self._transport.greet_again()

    async def accept(self, node_id: str) -> None:
        """Accept that a member runs on other hardware. Its former board must never run again with its data.

        This needs no leader and may be repeated. Raises InvalidRequest, Unavailable.
        """
        try:
            async with asyncio.timeout(ACCEPT_S):
                while not self._hardware_of(node_id).accepted:
                    if node_id == self._members.own_id:
                        self._start(self._accept_own)
                    elif (seen := self._moves.find(node_id)) is not None:
                        self._say_of_hardware(accepts=seen.hello.life.hardware.digests)
                        self._transport.probe(seen.addresses_to_try)
                    await asyncio.sleep(POLL_S)
        except TimeoutError:
            raise Unavailable(
                f"{node_id} could not be told within {ACCEPT_S:.0f} s that it is accepted: check that it runs, and try "
                "again"
            ) from None
        finally:
            self._say_of_hardware(accepts=())

    def _hardware_of(self, node_id: str) -> Hardware:
        """The hardware of a member that waits or was accepted. Raises InvalidRequest for any other node."""
        own = node_id == self._members.own_id
        seen = self._moves.find(node_id) or self._members.met.get(node_id)
        hardware = self.life.hardware if own else Hardware() if seen is None else seen.hello.life.hardware
        if not (hardware.accepted or (hardware.waits if own else self._moves.find(node_id))):
            raise InvalidRequest(
                f"nothing was changed: {self._members.own_id} knows of no member {node_id!r} that waits to be "
                "accepted. If it was started a moment ago, try again",
                pointer="node_id",
            )
        return hardware

    async def _forget(self) -> None:
        """Save that this node has forgotten entries, and announce it to all peers."""
        data_dir, helper = self._node.config.data_dir, self._node.helper
        await self._save(forgot=True)
        boot = await run_job(helper, partial(next_boot, data_dir, self._later_boot or 0))
        self._live_on(boot, (), forgot=True)  # the starts before belong to the original
        await self._save(forgot=True)
        self._later_boot = None
        _log.error("%s", self.trouble())
        self._transport.greet_again()

    async def _remember_again(self) -> None:
        """Take part normally again, once this node is a learner and has applied all that a quorum has committed."""
        index = await self._driver.read_index(confirmed=True)
        if self._driver.commit_index < index or not self._counts_anew():
            return
        await self._save(forgot=False)
        self.life = msgspec.structs.replace(self.life, forgot=False)
        _log.warning(
            "this board has received the entries that it had forgotten. It votes again once the leader makes it a voter"
        )
        self._transport.greet_again()

    def _counts_anew(self) -> bool:
        """Whether no quorum depends on the forgotten entries: this node is no voter, or the only one."""
        log, own_id = self._driver.core.log, self._members.own_id
        known = (log.configuration, log.committed_configuration)
        return self._driver.core.is_alone or all(own_id not in voters(each) for each in known)

    def trouble(self) -> str:
        """Why this board takes no requests; empty if it may."""
        if self._copied and self._now_ms() - self._copied_ms < SILENT_MS:
            return self._copied
        if self.life.hardware.waits or not self.life.forgot:
            return self._why_it_waits()
        who = f", as {self._told_by} reports" if self._told_by else ""
        return (
            f"this board lacks entries that it had acknowledged{who}: an old copy of its card was put back. It does "
            "not vote until it has received them from the leader. For that, a majority of the other boards must run"
        )

    def _why_it_waits(self) -> str:
        """Why this node waits to be accepted; empty if it does not."""
        if not self.life.hardware.waits:
            return ""
        own = self._members.find(self._members.own_id)
        now = next(iter(self._members.place.addresses), "an address that is not known yet")
        return why_it_waits(self._members.own_id, now, () if own is None else own.addresses)

    # -- time ------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Called every second."""
        members = self._members
        for member in members.configuration.members:
            seen = members.met.get(member.node_id)
            if seen is not None and seen.hello.incarnation == member.incarnation:
                self._lives.remember(seen)
        self._reckon()
        if self._later_boot is not None:
            self._start(self._forget)
        elif (
            self.life.hardware.waits and self._driver.core.is_alone
        ):  # `cluster recover` made it the only member
            self._start(self._accept_own)
        elif self.life.forgot and self._driver.leader is not None and self._counts_anew():
            self._start(self._remember_again)
        elif self._lives.all() != self._saved.lives:
            self._start(partial(self._save, forgot=self.life.forgot))

    def _reckon(self) -> None:
        """Decide whether this node may vote now."""
        core = self._driver.core
        others = [n for n in voters(self._members.configuration) if n != self._members.own_id]
        if not self._sure and all(map(self._members.alive, others)):
            self._be_sure()
        forgot = self.life.forgot or self._later_boot is not None
        core.abstains = not core.is_alone and (forgot or self.life.hardware.waits or not self._sure)

    def _be_sure(self) -> None:
        """Every peer had the time to refuse this node: it may vote now."""
        self._sure = True
        self._reckon()
        while self._asked:
            self._driver.receive(*self._asked.popitem())

    def _start(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Start a task unless one is running. A task that could not run is started again by a later `tick`."""
        if self._work is None or self._work.done():
            self._work = asyncio.get_running_loop().create_task(self._try(work))

    async def _try(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        try:
            await work()
        except NoLeader:
            pass  # the next leader is asked
        except OSError as error:
            if str(error) != self._said:
                _log.warning(
                    "the file with the last starts of the members cannot be written, trying again: %s", error
                )
            self._said = str(error)

    async def close(self) -> None:
        """Cancel the running task."""
        if self._unsure is not None:
            self._unsure.cancel()
        if self._work is not None:
            self._work.cancel()
            await asyncio.wait((self._work,))

    async def _save(self, *, forgot: bool) -> None:
        record = StartsRecord(
            forgot=forgot, lives=self._lives.all(), starts=self.life.starts, accepted=self._accepted
        )
        await run_job(self._node.helper, partial(save_record, self._node.config.data_dir, record))
        self._saved = record

    def _now_ms(self) -> int:
        return self._node.means.clock.monotonic_ms()


def _key(node: Own | Hello) -> tuple[str, bytes]:
    """What identifies a node and its data."""
    return node.node_id, node.incarnation
