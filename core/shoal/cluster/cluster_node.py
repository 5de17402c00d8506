"""Connects a node (`shoal.node.node`) to the other members of its cluster.

An empty node either forms a new cluster with other nodes, or waits to be added to an existing cluster.

`ClusterNode` creates the parts of `shoal.cluster`, and drives them in three ways:

- A connection begins with a *hello*, in which a node describes itself. `_refusal` decides whether to accept the peer,
  and `_on_seen` passes its hello on. Members are *dialled*, which keeps a connection open. Other addresses are
  *probed*, which only exchanges hellos. A probe is also how this node gives a connected peer a new hello.
- `_received` passes each message to its part: bootstrap, forwarded commands, copies of the databases, tokens or Raft.
- `_tick` runs the periodic work of all parts once a second.
"""

# Three parts can object to a peer. `_forked` does if the peer's history has forked from this node's.
# `members.admission` judges it by the list of members. `stale_members` objects to a member that runs from an old copy
# of its card, or on other hardware.

from __future__ import annotations

import asyncio
import logging
import math
import ssl
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Self, cast

import msgspec

from shoal.base.address import split_address
from shoal.base.clock import Clock
from shoal.base.futures import BackgroundTasks
from shoal.base.oldest_release import describe_too_old, is_too_old
from shoal.cluster.announcement import announce
from shoal.cluster.bootstrap_driver import BootstrapDriver
from shoal.cluster.catch_up import CatchUp, CopyMessage
from shoal.cluster.codec import decode_message, encode_message
from shoal.cluster.enrolment.signer import Enroller, can_enrol
from shoal.cluster.forked_members import ForkedMembers
from shoal.cluster.identity_conflicts import DuplicateIdentities
from shoal.cluster.leader_check import LeaderCheck
from shoal.cluster.members import Membership
from shoal.cluster.monitor import ClusterMonitor
from shoal.cluster.stale_members import StaleMemberDetector
from shoal.cluster.token_sync import TokenMessage, TokenSync
from shoal.config import Config
from shoal.errors import ConfigError, NoLeader, Unavailable
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.node.forks import Forks
from shoal.node.node import Dependencies, Node
from shoal.node.others import Others
from shoal.peers.addresses import Advertised, find_advertised
from shoal.peers.frames import FrameError
from shoal.peers.hello import OLD_RELEASE, PROTOCOL_VERSION, Hello, PeerSeen, Refusal
from shoal.peers.transport import PeerTransport
from shoal.raft.log import Member
from shoal.raft.membership import holds_key
from shoal.security.identity import TlsIdentity, identity_files, load_identity, require_own_data
from shoal.security.key_watch import KeyWatch
from shoal.store.pipeline.forwarding import Forward, Refused

TICK_S: Final = 1.0
INTERFACES_S: Final = 3.0
"""How often to check this machine's addresses, which DHCP may change.

Keep it below the five-second peer connection timeout, so that the node knows its new address before it reconnects.
"""
DEFAULT_PEER_LISTEN: Final = "0.0.0.0:4590"
TRANSFER_TIMEOUT_S: Final = 2.0

_log: Final = logging.getLogger("shoal.cluster")


class _Wire:
    """Implements shoal.consensus.ports.Peers on top of a `PeerTransport`."""

    def __init__(self, transport: PeerTransport) -> None:
        self._transport = transport

    def send(self, node_id: str, value: Any, *, bulk: bool = False) -> bool:
        return self._transport.send(node_id, encode_message(value), bulk=bulk)


class ClusterNode(Others):
    """A node with its connections to the cluster. Create it with `open`, call `start`, and use it in `async with`.

    `hints` returns addresses at which other nodes may be found.
    """

    def __init__(
        self, config: Config, node: Node, identity: TlsIdentity, tls_dir: Path, *, enrols: bool = False
    ) -> None:
        self.config = config
        self.node = node
        self._driver = node.driver
        self._forks = cast("Forks", node.jobs.forks)
        self._tasks = BackgroundTasks(node.fail)
        self._leader_changed = asyncio.Event()
        """Set and replaced when the leader or its connection may have changed."""
        self.must_reopen = asyncio.Event()
        """Set when databases copied from another node are ready to install.

        Close and reopen this node to install them.
        """
        self.peer_http: Callable[[], asyncio.Protocol] = asyncio.Protocol
        """Creates the asyncio protocol that serves HTTP requests forwarded by other members."""
        self._copies = CatchUp(node, self._forks, self._driver.send_bulk, self.must_reopen.set)
        self._tokens = TokenSync(node, lambda: self._driver.core.log.committed_configuration)
        self.hints: Callable[[], Sequence[str]] = lambda: config.seeds
        self.on_member: Callable[[str, Sequence[str]], None] = lambda _node_id, _addresses: None
        """Called with a member's node id and the addresses at which that member was reached."""
        self.on_moved: Callable[[Sequence[str]], None] = lambda _addresses: None
        """Called when the addresses of this node have changed."""
        self._enroller = self._make_enroller(tls_dir) if enrols else None
        duplicates = DuplicateIdentities(
            f"this one, {identity.node_id}", node.dependencies.clock.monotonic_ms, self._is_copy
        )
        self.transport = PeerTransport(
            identity,
            self._hello,
            refusal=self._refusal,
            received=self._received,
            seen=self._on_seen,
            lost=self._on_lost,
            broken=self._on_broken,
            refused=self._on_refused,
            duplicate=duplicates.receive,
            clock=node.dependencies.clock,
            random=node.random,
            enrol=None if self._enroller is None else self._enroller.protocol,
            http=lambda: self.peer_http(),  # noqa: PLW0108 - peer_http is replaced later
            timekeeper=node.clock,
        )
        self.members = Membership(
            node.driver,
            node.changes,
            self.transport,
            node.random,
            node.dependencies.clock.monotonic_ms,
            self._tokens.revoke_those_of_former_members,
        )
        self.stale_members = StaleMemberDetector(node, self.members, self.transport)
        self._forked = ForkedMembers(node.driver, self._forks, self.members)
        self._bootstrap = BootstrapDriver(node, self.transport, self._begin_group)
        self.monitor = ClusterMonitor(
            node,
            self.transport,
            self.members,
            bootstrap=self._bootstrap,
            stale_members=self.stale_members,
            forked=self._forked,
            duplicates=duplicates,
            copies=self._copies,
        )
        self.members.waiting_member = self.stale_members.waiting_member
        self.keys = KeyWatch(identity_files(tls_dir), partial(load_identity, tls_dir), self.transport.reload)

    def _make_enroller(self, tls_dir: Path) -> Enroller:
        return Enroller(
            tls_dir,
            lambda: self.transport.identity.key_hash,
            clock=self.node.clock,
            taken=lambda node_id, key_hash: self.members.has_other_key(node_id, key_hash),  # noqa: PLW0108 - late bound
        )

    def _begin_group(self, members: Sequence[Member]) -> None:
        self._tasks.start(self._driver.begin_group(members, self.node.random))

    # -- opening ---------------------------------------------------------------------------------

    @classmethod
    async def open(
        cls, config: Config, *, dependencies: Dependencies | None = None, clock: Clock | None = None
    ) -> ClusterNode:
        """Open the node named by the certificate in `config.tls_dir`.

        Raises ConfigError and the errors of `Node.open`.
        """
        tls_dir = config.tls_dir
        if tls_dir is None:
            raise ConfigError(
                "tls_dir", "set it to the directory of this node's keys; to create keys, see shoal ca --help"
            )
        identity = await asyncio.to_thread(load_identity, tls_dir)
        for key, given, certified in (
            ("cluster_id", config.cluster_id, identity.cluster_id),
            ("node_id", config.node_id, identity.node_id),
        ):
            if given not in {None, certified}:
                raise ConfigError(key, f"is {given!r}, but {tls_dir} has a certificate for {certified!r}")
        config = msgspec.structs.replace(config, cluster_id=identity.cluster_id, node_id=identity.node_id)
        enrols = await asyncio.to_thread(can_enrol, tls_dir)

        def connected(node: Node) -> ClusterNode:
            info = node.info()
            require_own_data(
                identity, info["data_dir"], cluster_id=info["cluster_id"], node_id=info["node_id"]
            )
            return cls(config, node, identity, tls_dir, enrols=enrols)

        # `Node.open` calls `connected`, and keeps the result as its link to the other nodes.
        node = await Node.open(config, dependencies=dependencies, clock=clock, others=connected)
        return cast("ClusterNode", node.others())

    async def start(self, url: str = "") -> None:
        """Listen for peers and start all tasks. `url` is the address of the HTTP API. Raises ConfigError, OSError."""
        await self.stale_members.begin()
        wanted = self.config.peer_listen or DEFAULT_PEER_LISTEN
        try:
            peer = await self.transport.listen(wanted)
        except (OSError, ValueError) as error:
            raise ConfigError("peer_listen", f"cannot listen on {wanted}: {error}") from error
        config = self.config
        find_addresses = partial(
            find_advertised, peer, url, advertise=config.advertise, advertise_peer=config.advertise_peer
        )
        self.members.advertised = await asyncio.to_thread(find_addresses)
        driver = self._driver
        node = self.node
        driver.peers = _Wire(self.transport)
        driver.behind = self._copies.fetch
        driver.forked = self._on_forked
        node.leadership.on_change += [
            self._on_change,
            self._on_leader_change,
            self.stale_members.update_vote_eligibility,
        ]
        if not self.members.configuration.members:
            await self._bootstrap.begin(self._hello(), self.config.initial_cluster_size)
        self._on_change()
        self._apply_tail_if_outside()
        self._tasks.start(self._tick())
        self._tasks.start(self._follow_interfaces(find_addresses))
        self._tasks.start(self._tokens.run())
        self._tasks.start(self.keys.run())

    async def __aenter__(self) -> Self:
        """Return this node."""
        return self

    async def __aexit__(self, *exc: object) -> None:
        """Close this node."""
        await self.close()

    async def close(self) -> None:
        """Transfer leadership, finish pending requests, and close everything."""
        await self._driver.resign(TRANSFER_TIMEOUT_S)
        self._tasks.cancel()
        if self._enroller is not None:
            await self._enroller.close()
        await self._copies.close()
        await self.stale_members.close()
        await self.node.close()
        await self.transport.close()

    # -- peers -----------------------------------------------------------------------------------

    def feature_levels(self) -> Mapping[str, int]:
        return self.members.feature_levels()

    def archives(self) -> Mapping[str, tuple[str, ...] | None]:
        return self.members.archives()

    def is_running(self, node_id: str) -> bool:
        return super().is_running(node_id) and self.transport.connected(node_id)

    def send(self, node_id: str, message: Any) -> None:
        self._driver.peers.send(node_id, message)

    def _hello(self) -> Hello:
        own = self._driver.own
        empty = not self.members.configuration.members
        return Hello(
            PROTOCOL_VERSION,
            self.transport.identity.cluster_id,
            own.node_id,
            own.incarnation,
            self.members.advertised.addresses,
            self.members.advertised.url,
            empty,
            LATEST_LEVEL,
            self.members.known_addresses(),
            self.stale_members.instance,
            tuple(self.config.archives),
            announce(self._driver.core, self._forks.proofs),
        )

    def _is_copy(self, hello: Hello) -> bool:
        """Take a node with this node's name for a copy, unless one of the two has replaced the other as a member."""
        # A cloned card has the same incarnation. If both nodes have been members, but with different data directories,
        # one is the other's predecessor. While either is empty, that cannot be told from a copy.
        has_own_data = not hello.empty and hello.incarnation != self._driver.own.incarnation
        return not (has_own_data and self.members.configuration.members)

    def _refusal(self, seen: PeerSeen) -> Refusal | None:
        if is_too_old(seen.hello.feature_level):
            return Refusal(OLD_RELEASE, describe_too_old(seen.hello.node_id))
        admission = self.members.admission
        return self._forked.objection(seen) or admission.refusal(seen) or self.stale_members.objection(seen)

    def _on_forked(self, leader: str) -> None:
        self._forked.contradicted_by(leader)
        self._apply_tail_if_outside()
        self.transport.recheck()

    def _on_refused(self, node_id: str, refusal: Refusal) -> None:
        self.monitor.refused(node_id, refusal.reason)
        self.stale_members.refused(node_id, refusal)

    def _on_seen(self, seen: PeerSeen) -> None:
        if is_too_old(seen.hello.feature_level):
            self.members.on_hello(seen)  # Only the status needs it. The peer takes no part in a bootstrap.
            return
        self._forked.hear(seen)
        self._apply_tail_if_outside()
        if self._forked.objection(seen) is not None:
            return  # What it says about the members is not true of this history.
        admission = self.members.admission
        admission.observe(self.node.dependencies.clock.monotonic_ms())
        admission.hear(seen)
        if admission.refusal(seen) is not None and admission.claims_to_be_ahead(seen):
            # The refused peer says that this node's list of members is outdated. This node believes that if a known
            # member's hello confirms it. Only a new connection brings a new hello, so the connected members are probed.
            connected = (self.transport.address_of(member.node_id) for member in self.members.newest.members)
            self.transport.probe([address for address in connected if address is not None])
        # Each `on_hello` records the peer, and returns False if it rejects the peer.
        if self.stale_members.on_hello(seen) and self.members.on_hello(seen):
            if self.members.newest.find(seen.hello.node_id) is not None:
                self.on_member(seen.hello.node_id, seen.addresses_to_try)
            self._bootstrap.seen(seen)
            self.transport.dial(self.members.addresses_to_dial())

    def _on_lost(self, node_id: str) -> None:
        """Handle the end of a peer's process."""
        self._driver.lost(node_id)
        if not self.members.configuration.members:
            self.members.discovered.pop(node_id, None)
        self._bootstrap.lost(node_id)

    def where(self) -> tuple[str, str]:
        """Return the leader's id and peer address, for forwarding requests. Raises Unavailable without a leader."""
        leader = self._driver.leader
        if leader is None:
            raise self.why_leaderless()
        if leader == self._driver.own.node_id:
            raise NoLeader("this node has just become the leader: try again")
        address = self.transport.address_of(leader)
        if address is None:
            raise NoLeader(f"the leader, {leader}, cannot be reached from here", leader=leader)
        return leader, address

    def address_of(self, node_id: str) -> str | None:
        """The peer address of a node, or None while it is not connected."""
        return self.transport.address_of(node_id)

    def is_transferring(self) -> bool:
        return self.transport.is_transferring()

    def rtt_ms(self, node_id: str) -> float | None:
        return self.transport.rtt_ms(node_id)

    def why_leaderless(self) -> Unavailable:
        return self.monitor.why_unavailable() or NoLeader("no leader is known at the moment: try again")

    async def wait_for_leader_change(self, node_id: str) -> None:
        """Wait until `node_id` is no longer the leader or can no longer be reached."""
        while True:
            try:
                if self.where()[0] != node_id:
                    return
            except NoLeader:
                return
            await self._leader_changed.wait()

    @property
    def tokens(self) -> TokenSync:
        """The access tokens that the nodes share."""
        return self._tokens

    def may_lack_token(self, token_id: str) -> bool:
        """Return whether an unknown access token may be valid, and has merely not reached this node yet."""
        is_behind = self._tokens.awaits(token_id)
        return self._driver.leader is not None and (is_behind or not self.monitor.has_caught_up())

    def http_context(self) -> ssl.SSLContext:
        """The TLS context for HTTP requests to the peer port of another node."""
        return self.transport.identity.http

    def has_certificate(self, node_id: str, certificate: bytes | None) -> bool:
        """Return whether `certificate` belongs to the member `node_id` and its key is still valid."""
        return self.transport.has_certificate(node_id, certificate)

    # -- messages --------------------------------------------------------------------------------

    def _received(self, sender: str, value: Any) -> None:
        # Bootstrap messages have an encoding of their own, and travel as a list with one byte string.
        if isinstance(value, list) and len(value) == 1 and isinstance(value[0], bytes):
            self._bootstrap.receive(sender, value[0])
            return
        message = decode_message(value)
        if isinstance(message, Forward):
            try:
                self.node.sequencer.followers.take(sender, message)
            except ValueError as error:
                raise FrameError(str(error)) from error
        elif isinstance(message, Refused):
            self.node.sequencer.receive_refusal(message)
        elif isinstance(message, CopyMessage):
            self._copies.receive(sender, message)
        elif isinstance(message, TokenMessage):
            self._tokens.receive(sender, message)
        elif self.stale_members.may_process(sender, message):
            self._driver.receive(sender, message)

    # -- time ------------------------------------------------------------------------------------

    async def _tick(self) -> None:
        leader_check = LeaderCheck(self.node, self.transport, self.monitor)
        while True:
            await asyncio.sleep(TICK_S)
            self._measure()
            self._on_change()  # the members or their addresses may have changed
            self._copies.tick(is_arriving=self.transport.is_arriving(self._copies.source))
            self.monitor.tick()
            self.stale_members.tick()
            leader_check.tick(is_copying=self._copies.is_sending)
            self._forks.committed()  # A witness has no databases, whose commits would do this.
            self._apply_tail_if_outside()
            if self.members.configuration.members:
                # This node has a member list, either from its own bootstrap or from a leader. Stop bootstrapping.
                self._bootstrap.stop()
            self._bootstrap.tick()
            leader = self._driver.leader
            # A rebuilding node has no usable databases. One that `wants_copy` still works with damaged ones.
            if self._driver.core.rebuilding and leader is not None and leader != self._driver.own.node_id:
                self._copies.fetch(leader)
            elif self.node.wants_copy():
                voters_with_databases = (
                    each.node_id
                    for each in self.members.configuration.members
                    if each.voter and not each.witness
                )
                self._copies.repair_from([*filter(self.transport.connected, voters_with_databases)])
            self._probe_for_peers()
            self._announce_changes()
            if self._driver.serves:
                # Does nothing while a membership change is in progress.
                self._tasks.start(self.members.reconcile())
                self._tasks.start(self._forked.settle())

    def _apply_tail_if_outside(self) -> None:
        """If a fork has left this node outside the quorum, apply the entries that it does not know to be committed.

        They may have been committed without its knowledge, so a local backup must include them. The finding advises
        that backup as soon as the node is outside, so this cannot wait for the next tick.
        """
        log = self._driver.core.log
        if log.commit < log.last_index and self._forked.is_outside:
            # These entries may also have missed a quorum, so no client may be told that they succeeded. All waiting
            # commands therefore time out first.
            self.node.sequencer.expire(math.inf)
            self._driver.commit_tail()

    def _measure(self) -> None:
        """Give Raft the round-trip time to the slowest member, from which it derives its election timeout."""
        trips = [self.transport.rtt_ms(m.node_id) for m in self.members.configuration.members]
        self._driver.response_time.trip_ms = max(
            (trip_ms for trip_ms in trips if trip_ms is not None), default=0.0
        )

    def _probe_for_peers(self) -> None:
        """Probe the addresses where disconnected members, or candidates for a new cluster, might be found."""
        other_members = [m for m in self.members.newest.members if m.node_id != self._driver.own.node_id]
        if not other_members or any(not self.transport.connected(m.node_id) for m in other_members):
            hints = dict.fromkeys((*self.hints(), *self.members.shared_addresses()))
            self.transport.probe([a for a in hints if a not in self.members.advertised.addresses])

    async def _follow_interfaces(self, find_addresses: Callable[[], Advertised]) -> None:
        """Poll this node's addresses and announce changes. While the network is down, keep the previous addresses."""
        failing = False
        while True:
            await asyncio.sleep(INTERFACES_S)
            try:
                current = await asyncio.to_thread(find_addresses)
                previous = self.members.advertised
            except OSError as error:  # listing the interfaces needs a file descriptor, and none may be free
                if not failing:
                    _log.warning(
                        "cannot list the network interfaces, so this node keeps its previous addresses: %s",
                        error,
                    )
                failing = True
                continue
            failing = False
            # If only loopback addresses are left (`is_local`), the network is taken to be down.
            if current != previous and (previous.is_local or not current.is_local):
                _log.info(
                    "the addresses of this node have changed to %s (previously %s)",
                    *map(" ".join, (current.addresses, previous.addresses)),
                )
                self.members.advertised = current
                self.on_moved(current.addresses)

    def _announce_changes(self) -> None:
        """Reconnect to the leader if it must record this node's new key or addresses, or its proof of a fork."""
        own_member = self.members.find(self._driver.own.node_id)
        advertised = self.members.advertised
        leader = self._driver.leader
        if own_member is None or leader is None:
            return
        if (
            not holds_key(own_member, self.transport.identity.key_hash)
            or Advertised(own_member.addresses, own_member.url) != advertised
            or self._forks.is_unsettled(self._forks.proofs)
        ):
            address = self.transport.address_of(leader)
            self.transport.probe([] if address is None else [address])

    def _on_leader_change(self) -> None:
        """Wake the callers of `wait_for_leader_change`. The leader, or the connection to it, may have changed."""
        changed, self._leader_changed = self._leader_changed, asyncio.Event()
        changed.set()

    def _on_broken(self, node_id: str) -> None:
        """Handle a broken connection to a peer, which may still be running."""
        self._tokens.lost(node_id)
        self.node.sequencer.connection_broke()
        self._on_leader_change()

    def _on_change(self) -> None:
        """Connect to the current members, and disconnect the peers that `_refusal` no longer accepts."""
        self.members.admission.observe(self.node.dependencies.clock.monotonic_ms())
        self.transport.dial(self.members.addresses_to_dial())
        self.transport.recheck()

    # -- shoal.http.protocol.context.ServedCluster --------------------------------------------------------

    def why_unavailable(self) -> Unavailable | None:
        """Return an error that says why this node cannot serve requests, or None if it can serve them."""
        return self.monitor.why_unavailable()

    @property
    def peer_port(self) -> int | None:
        """The port on which this node listens for peers, or None if it is not listening yet."""
        addresses = self.members.advertised.addresses
        return split_address(addresses[0])[1] if addresses else None

    @property
    def lag_ms(self) -> int:
        """For how many milliseconds this node has been lagging behind the commit index."""
        return self.monitor.lag_ms

    async def accept(self, node_id: str) -> None:
        """Approve a member's move to different hardware. Raises InvalidRequest, Unavailable."""
        await self.stale_members.accept(node_id)

    def stats(self) -> dict[str, float]:
        """Return the cluster metrics of this node."""
        return self.monitor.stats()

    def view(self) -> dict[str, Any]:
        """The cluster as this node sees it: the body of `GET /v1/cluster`."""
        return self.monitor.view()
