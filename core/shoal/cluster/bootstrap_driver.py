"""Runs the `Bootstrap` state machine on an empty node: sends its messages, and saves its promise to join."""

# One of the empty nodes proposes a list of members. Each node *promises* to join only that list, and the cluster begins
# when all have promised. A promise is saved before it is sent, because a node that forgot it in a power cut could
# promise again, and so become part of two clusters.

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from shoal.cluster import bootstrap_messages as promise
from shoal.cluster.bootstrap import Bootstrap, Candidate
from shoal.node.node import Node
from shoal.peers.frames import FrameError
from shoal.peers.hello import Hello, PeerSeen
from shoal.peers.transport import PeerTransport
from shoal.raft.log import Member
from shoal.storage.disk.workers import run_job


class BootstrapDriver:
    """Forms a new cluster with other nodes. `begun` is called once, with the members of the new cluster."""

    def __init__(
        self, node: Node, transport: PeerTransport, begun: Callable[[tuple[Member, ...]], None]
    ) -> None:
        self._node = node
        self._data_dir = node.config.data_dir
        self._now_ms = node.dependencies.clock.monotonic_ms
        self._transport = transport
        self._begun = begun
        self._bootstrap: Bootstrap | None = None
        self._saving = False

    async def begin(self, own: Hello, expect: int) -> None:
        """Start forming a new cluster if more than one node is expected.

        Raises StorageError if the file that records this node's bootstrap promise is damaged.
        """
        if expect > 1:
            granted = await run_job(self._node.helper, partial(promise.load_promise, self._data_dir))
            self._bootstrap = Bootstrap(_candidate(own, self._transport.identity.key_hash), expect, granted)

    def stop(self) -> None:
        """Stop bootstrapping, because this node is now a member of a cluster."""
        self._bootstrap = None

    @property
    def status(self) -> str:
        """A description of what this node is waiting for, or an empty string."""
        return "" if self._bootstrap is None else self._bootstrap.status()

    def seen(self, seen: PeerSeen) -> None:
        """Record that another node has connected."""
        if self._bootstrap is not None:
            self._bootstrap.receive(_candidate(seen.hello, seen.key_hash), self._now_ms())

    def lost(self, node_id: str) -> None:
        """Record that the last connection to a node has closed."""
        if self._bootstrap is not None:
            self._bootstrap.lost(node_id, self._now_ms())

    def receive(self, sender: str, data: bytes) -> None:
        """Handle a bootstrap message from another node. Raises FrameError if the message is invalid."""
        message = promise.decode(data)
        if message is None:
            raise FrameError("not a valid bootstrap message")
        if self._bootstrap is not None:
            self._bootstrap.step(sender, message, self._now_ms())
            self._advance()

    def tick(self) -> None:
        """Send or resend the bootstrap messages that are due. Called every second."""
        if self._bootstrap is not None:
            self._bootstrap.handle_deadline(self._now_ms())
            self._advance()

    def _advance(self) -> None:
        """Do what the state machine asks for. No message is sent until a new promise is safely on the disk."""
        bootstrap = self._bootstrap
        if bootstrap is None or self._saving:
            return
        if bootstrap.to_save is not None:
            self._saving = True
            saving = bootstrap.to_save
            save = partial(promise.save_promise, self._data_dir, saving)
            self._node.helper.submit(save, partial(self._on_saved, saving))
            return
        for node_id, message in bootstrap.ready():
            self._transport.send(node_id, [promise.encode(message)])
        if bootstrap.begun is not None:
            self._bootstrap = None
            self._begun(bootstrap.begun)

    def _on_saved(self, saved: promise.Promise, outcome: object) -> None:
        self._saving = False
        if isinstance(outcome, BaseException):
            self._node.fail(outcome)
        elif self._bootstrap is not None:
            self._bootstrap.saved(saved)
            self._advance()


def _candidate(hello: Hello, key_hash: bytes) -> Candidate:
    return Candidate(
        hello.node_id, hello.incarnation, key_hash, hello.addresses, hello.url, hello.empty, hello.cluster_id
    )
