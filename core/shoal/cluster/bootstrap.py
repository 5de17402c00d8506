"""Forms exactly one cluster from empty nodes. This state machine uses no clock, disk or network.

The node with the lowest id, the initiator, proposes a list of members. Each node durably promises to join only that
list, and the cluster starts when all have promised. Two clusters can therefore never share a node.

Whenever `to_save` is set, the caller must persist it with `save_promise` and then call `saved`.

The initiator sends `AskGrant`, each other node responds with `BootstrapGrant` (its promise) or `Refuse`, and the
initiator ends with `Begin`. A node promises only if it knows exactly the proposed nodes, and all of them are empty.
"""

from __future__ import annotations

from typing import Final

import msgspec

from shoal.cluster.bootstrap_messages import (
    AskGrant,
    Begin,
    BootstrapGrant,
    Message,
    Promise,
    Refuse,
    members_hash,
)
from shoal.raft.log import Member

ASK_AGAIN_MS: Final = 1000
STABLE_MS: Final = 3000
"""How long the set of known nodes must stay unchanged before a new cluster is proposed.

The wait is needed because nodes are discovered one at a time.
"""
CANDIDATES_MAX: Final = 64
OUTBOX_MAX: Final = 256


class Candidate(msgspec.Struct, frozen=True):
    """An authenticated node that might join the new cluster.

    `cluster_id` comes from the node's configuration or its data, and may be empty.
    """

    node_id: str
    incarnation: bytes
    key_hash: bytes
    addresses: tuple[str, ...] = ()
    url: str = ""
    empty: bool = True
    cluster_id: str = ""

    def member(self) -> Member:
        """Return the `Member` that represents this node as a voter in the new cluster's configuration."""
        return Member(self.node_id, self.incarnation, True, self.key_hash, self.addresses, self.url)  # noqa: FBT003 - a voter


class Bootstrap:
    """One node's state while several nodes agree to form a new cluster.

    `expect` is the size of the new cluster. `granted` is this node's saved promise to form the cluster with certain
    members, if it made one before a restart. A promise made with a different data directory is ignored.
    """

    def __init__(self, own: Candidate, expect: int, granted: Promise | None = None) -> None:
        self._own = own
        self._expect = expect
        self._promise = granted if granted is not None and self._is_mine(granted) else None
        self._candidates = {own.node_id: own}
        self._granted_by: set[str] = set()
        """On the initiator, the nodes that have confirmed their promise. The messages call a promise a *grant*."""
        self._refusals: dict[str, str] = {}
        self._outbox: list[tuple[str, Message]] = []
        self.to_save: Promise | None = None
        self.deadline_ms: int | None = None if self._promise is None or self._promise.begun else 0
        """When to call `handle_deadline`, or None if nothing is planned. With 0, a restored promise is sent at once."""

    @property
    def begun(self) -> tuple[Member, ...] | None:
        """The members of the new cluster, or None until this node has durably recorded that the cluster started."""
        promise = self._promise
        return promise.members if promise is not None and promise.begun and self.to_save is None else None

    def receive(self, candidate: Candidate, now_ms: int) -> None:
        """Record that `candidate` has connected, replacing any earlier candidate with the same node id."""
        known = self._candidates.get(candidate.node_id)
        full = known is None and len(self._candidates) >= CANDIDATES_MAX
        if candidate.node_id == self._own.node_id or candidate == known or full:
            return
        self._candidates[candidate.node_id] = candidate
        self._restart_wait(now_ms)

    def lost(self, node_id: str, now_ms: int) -> None:
        """Record that the last connection to a node has closed. The node is not a candidate until it reconnects."""
        if node_id != self._own.node_id and self._candidates.pop(node_id, None) is not None:
            self._restart_wait(now_ms)

    def step(self, sender_id: str, message: Message, now_ms: int) -> None:
        """Handle a message from `sender_id`. Call `ready` afterwards to collect any responses."""
        match message:
            case AskGrant():
                self._on_request(sender_id, message.members, now_ms)
            case BootstrapGrant():
                self._on_grant(sender_id, message.members_hash)
            case Refuse():
                self._on_refusal(sender_id, message.reason)
            case Begin():
                self._on_begin(sender_id, message.members)

    def handle_deadline(self, now_ms: int) -> None:
        """Send or resend bootstrap messages if `deadline_ms` has been reached."""
        if self.deadline_ms is None or now_ms < self.deadline_ms:
            return
        if self._promise is None:
            eligible = self._eligible()
            self._promise_to(Promise(tuple(eligible[node_id].member() for node_id in sorted(eligible))))
        self._ask(now_ms)

    def ready(self) -> list[tuple[str, Message]]:
        """Remove and return the outgoing messages. They are held back until the promise in `to_save` is on disk."""
        if self.to_save is not None:
            return []
        outbox, self._outbox = self._outbox, []
        return outbox

    def saved(self, promise: Promise) -> None:
        """Record that the caller has durably written `promise`, which it obtained from `self.to_save`."""
        if self.to_save is promise:
            self.to_save = None

    def status(self) -> str:
        """Describe what this node is waiting for, for the log and for `shoal doctor`."""
        promise = self._promise
        if promise is not None:
            return self._status_of(promise)
        reason = self._why_not_ready()
        if reason:
            return reason
        first = min(self._eligible())
        return f"{self._known()}; waiting for {first}, the first by name, to start the cluster"

    # --- the initiator

    def _restart_wait(self, now_ms: int) -> None:
        """Restart the `STABLE_MS` timer, because the set of known nodes has changed.

        The timer runs only on the eligible node with the lowest id, and only if a cluster can be formed. When the timer
        expires, that node asks the other nodes for their promises to join.
        """
        if self._promise is None:
            should_initiate = not self._why_not_ready() and min(self._eligible()) == self._own.node_id
            self.deadline_ms = now_ms + STABLE_MS if should_initiate else None

    def _ask(self, now_ms: int) -> None:
        """Resend the bootstrap messages that have not been answered yet.

        The node that proposed the cluster asks again for the missing promises to join. Every other node resends its own
        promise. If the cluster has already started, a node that receives such a promise responds with `Begin`.
        """
        promise = self._promise
        if promise is None or promise.begun:
            self.deadline_ms = None
            return
        self.deadline_ms = now_ms + ASK_AGAIN_MS
        is_initiator = self._is_initiator(promise)
        message: Message = (
            AskGrant(promise.members) if is_initiator else BootstrapGrant(members_hash(promise.members))
        )
        for node_id in self._others(promise):
            if not (is_initiator and node_id in self._granted_by):
                self._send(node_id, message)

    def _on_grant(self, sender_id: str, granted_hash: bytes) -> None:
        promise = self._promise
        if promise is None or granted_hash != members_hash(promise.members):
            return
        if promise.begun:
            self._send(sender_id, Begin(promise.members))
        elif self._is_initiator(promise) and sender_id in self._others(promise):
            self._granted_by.add(sender_id)
            self._refusals.pop(sender_id, None)
            if self._granted_by.issuperset(self._others(promise)):
                self._begin(promise)
                for node_id in self._others(promise):
                    self._send(node_id, Begin(promise.members))

    def _on_refusal(self, sender_id: str, reason: str) -> None:
        promise = self._promise
        if promise is not None and self._is_initiator(promise) and sender_id in self._others(promise):
            self._refusals[sender_id] = reason

    # --- the other nodes

    def _on_request(self, sender_id: str, members: tuple[Member, ...], now_ms: int) -> None:
        if self._promise is None:
            reason = self._objection(sender_id, members)
            if reason:
                self._send(sender_id, Refuse(reason))
                return
            self._promise_to(Promise(members))
            self.deadline_ms = now_ms + ASK_AGAIN_MS
        promise = self._promise
        if promise is None or promise.members != members:
            self._send(sender_id, Refuse(f"{self._own.node_id} has already promised to join another cluster"))
        elif promise.begun:
            self._send(sender_id, Begin(members))
        else:
            self._send(sender_id, BootstrapGrant(members_hash(members)))

    def _objection(self, sender_id: str, members: tuple[Member, ...]) -> str:
        """Return why this node must not promise to join `members`, or "" if it may promise."""
        reason = self._why_not_ready()
        if reason:
            # A `Refuse` message is valid only if its reason has at most 300 characters.
            return f"{self._own.node_id}: {reason}"[:300]
        seen = {node_id: _identity(each.member()) for node_id, each in self._eligible().items()}
        if [member.node_id for member in members] != sorted(seen) or any(
            _identity(member) != seen[member.node_id] for member in members
        ):
            return f"{self._own.node_id} knows a different set of nodes: {', '.join(sorted(seen))}"[:300]
        if sender_id != members[0].node_id:
            return f"{members[0].node_id} has to start the cluster, not {sender_id}"[:300]
        return ""

    def _on_begin(self, sender_id: str, members: tuple[Member, ...]) -> None:
        promise = self._promise
        if (
            promise is not None
            and not promise.begun
            and promise.members == members
            and sender_id in self._others(promise)
        ):
            self._begin(promise)

    # --- both

    def _promise_to(self, promise: Promise) -> None:
        self._promise = self.to_save = promise

    def _begin(self, promise: Promise) -> None:
        self._promise_to(Promise(promise.members, begun=True))
        self.deadline_ms = None

    def _send(self, node_id: str, message: Message) -> None:
        """Queue a message, or drop it if the queue is full (during a disk stall). Lost messages are resent."""
        if (node_id, message) not in self._outbox and len(self._outbox) < OUTBOX_MAX:
            self._outbox.append((node_id, message))

    def _is_mine(self, promise: Promise) -> bool:
        me = (self._own.node_id, self._own.incarnation)
        return any((member.node_id, member.incarnation) == me for member in promise.members)

    def _is_initiator(self, promise: Promise) -> bool:
        # The members are sorted by id, so the first is the initiator.
        return promise.members[0].node_id == self._own.node_id

    def _others(self, promise: Promise) -> list[str]:
        return [member.node_id for member in promise.members if member.node_id != self._own.node_id]

    def _eligible(self) -> dict[str, Candidate]:
        """Return the candidates with this node's cluster id, by node id. If it has none, add those that have data."""
        cluster_id = self._own.cluster_id
        return {
            node_id: each
            for node_id, each in self._candidates.items()
            if each.cluster_id == cluster_id or (cluster_id == "" and not each.empty)
        }

    def _why_not_ready(self) -> str:
        """Return why the known nodes cannot form a cluster, or "" if they can."""
        eligible = self._eligible()
        filled = sorted(node_id for node_id, each in eligible.items() if not each.empty)
        if self._own.node_id in filled:
            return "this node contains data, so it cannot form a new cluster with others"
        if filled:
            return f"{', '.join(filled)} already contain data: add this node to their cluster with `shoal cluster add`"
        if len(eligible) > self._expect:
            return (
                f"{self._known()}, more than bootstrap_expect, so no cluster is formed. Stop the extra nodes, or give "
                "the nodes of each cluster the same cluster_id"
            )
        if len(eligible) < self._expect:
            of_other_clusters = sorted(set(self._candidates) - set(eligible))
            others = (
                f" (with another cluster_id: {', '.join(of_other_clusters)})" if of_other_clusters else ""
            )
            return f"{self._known()}; waiting for {self._expect - len(eligible)} more{others}"
        return ""

    def _known(self) -> str:
        eligible = self._eligible()
        return f"{len(eligible)} of {self._expect} nodes are known: {', '.join(sorted(eligible))}"

    def _status_of(self, promise: Promise) -> str:
        names = ", ".join(member.node_id for member in promise.members)
        if promise.begun:
            return f"the cluster of {names} has begun"
        gone = [member.node_id for member in promise.members if self._was_replaced(member)]
        if started := sorted(node_id for node_id, each in self._eligible().items() if not each.empty):
            return (
                f"this node has promised to join the cluster of {names}, and {', '.join(started)} already contain "
                "data. If `shoal cluster status` there does not list this node, add it with `shoal cluster add`"
            )
        if gone:
            return (
                f"this node has promised to join the cluster of {names}, but {', '.join(gone)} was wiped or replaced "
                "since. Start all of these nodes. If `shoal cluster status` says for each that the cluster has not "
                "formed, they hold no events: move their data directories aside and start again"
            )
        if not self._is_initiator(promise):
            return f"this node has promised to join the cluster of {names} and waits for it to begin"
        missing = [node_id for node_id in self._others(promise) if node_id not in self._granted_by]
        refusals = "".join(
            f"; {node_id} refuses: {reason}" for node_id, reason in sorted(self._refusals.items())
        )
        return f"the cluster of {names} waits for {', '.join(missing)} to agree{refusals}"

    def _was_replaced(self, member: Member) -> bool:
        known = self._candidates.get(member.node_id)
        return known is not None and _identity(known.member()) != _identity(member)


def _identity(member: Member) -> tuple[str, bytes, bytes, bool, bool]:
    """Return the fields of a member on which all nodes must agree. The addresses are not among them."""
    return member.node_id, member.incarnation, member.key_hash, member.voter, member.witness
