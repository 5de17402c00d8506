"""Replaces the lab's nodes as an operator does, and checks that each new node becomes a full member.

The oldest node goes first, so the founders disappear and members that joined later lead. On Raft, some nodes keep their
whole journal and the others drop it early. The choice of the leader therefore decides whether a new node replays every
past membership or receives a copy of the databases.

For example, of the *founders* n1, n2 and n3, with which the run began, only n3 keeps its journal. Every second new node
keeps its journal too, beginning with the first:

1. n4 replaces n1, and gets the whole log from n3.
2. n5 replaces n2, and gets the whole log from n4, a leader that joined later.
3. n6 replaces n3, and gets the whole log from n4.
4. n7 replaces n4, and gets a copy of the databases from n5, which has dropped the beginning of its journal.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from shoal.errors import ShoalError, Unavailable
from shoal.raft.entries import MESSAGE_BYTES
from shoal.security.certificates import Authority
from shoal.security.identity import issue
from shoal_host.lab.cluster import LabCluster, LabNode
from shoal_host.lab.recorder import Recorder, ReplacementRecord, ViolationRecord
from shoal_host.lab.schedule import Fault

STEP_S: Final = 60.0
"""How long one step of a replacement may take, such as the new node's catching up."""
_POLL_S: Final = 0.25
_PAST_STORE: Final = "/v1/stores/past"
_PAST_BYTES: Final = 6 * MESSAGE_BYTES
_PAST_EVENT_BYTES: Final = 128 * 1024

View = dict[str, Any]
"""The response to `GET /v1/cluster`."""


class Replacer:
    """Replaces the nodes of one cluster. `authority` issues the keys of new nodes, and is None on JetStream."""

    def __init__(
        self, cluster: LabCluster, authority: Authority | None, recorder: Recorder, log: Callable[[str], None]
    ) -> None:
        self._cluster = cluster
        self._authority = authority
        self._recorder = recorder
        self._log = log
        # These are the nodes, oldest first. During a replacement, the list has neither the old node nor the new one.
        self._by_age = list(cluster.nodes)
        self._founders = set(cluster.nodes)
        # This is the number of the current or latest replacement, counted from 1.
        self._count = 0

    async def write_past(self) -> None:
        """Make the log so long that a new node needs several batches to receive it. Raises Unavailable.

        The events go into a store of their own, which shares the log but is not part of the checked history.
        """
        await self._cluster.prepare("PUT", _PAST_STORE)
        for _ in range(_PAST_BYTES // _PAST_EVENT_BYTES):
            event = {"event_type": "lab_aged", "data": {"text": secrets.token_hex(_PAST_EVENT_BYTES // 2)}}
            await self._cluster.prepare("POST", f"{_PAST_STORE}/streams/past", [event])

    async def run(self, fault: Fault) -> list[str]:
        """Replace the oldest node, and return the names of the replaced nodes. Raises Unavailable.

        The first call replaces two nodes, so that even in a short run a node is added by a leader that joined later.
        """
        return [await self._replace_oldest(fault) for _ in range(1 if self._count else 2)]

    async def _replace_oldest(self, fault: Fault) -> str:
        self._count += 1
        old = self._by_age.pop(0)
        self._log(f"{fault} at {old.node_id}")
        begin_s = time.monotonic()
        leader = None
        if self._authority is None:
            await old.wipe()
            new = await self._start_successor(old, fault)
        else:
            leader = self._next_leader()
            new = await self._replace_member(old, leader, fault)
        await new.ready()
        await self._cluster.until_serving(f"{new.node_id} replaced {old.node_id}")
        self._by_age.append(new)
        record = ReplacementRecord(
            old.node_id,
            new.node_id,
            copied=new.copied_databases,
            later_leader=leader is not None and leader not in self._founders,
        )
        self._recorder.add(record)
        self._log(f"{new.node_id} has replaced {old.node_id} in {time.monotonic() - begin_s:.1f} s")
        return old.node_id

    def _next_leader(self) -> LabNode:
        """Choose the member that sends the log to the new node: the newest one with the wanted kind of journal.

        A node that is to keep its whole journal must receive a whole one. So must the second new node, because it is
        the first that can be added by a leader that joined later.
        """
        whole = self._successor_keeps_journal() or self._count == 2
        # `max` returns the first node that matches. If none does, it returns the first of all, which is the newest.
        return max(reversed(self._by_age), key=lambda node: node.keeps_journal == whole)

    def _successor_keeps_journal(self) -> bool:
        return self._authority is not None and self._count % 2 == 1

    async def _replace_member(self, old: LabNode, leader: LabNode, fault: Fault) -> LabNode:
        # A fault without a target is meant to hit the leader.
        if fault.target is None:
            await self._make_leader(old)
        if fault.removed_first:
            await self._remove(old)
        await old.wipe()
        new = await self._start_successor(old, fault)
        await self._make_leader(leader)
        await self._add(new)
        await self._until(f"{new.node_id} did not become a voter", lambda view: _votes(view, new))
        if not fault.removed_first and new.node_id != old.node_id:
            await self._remove(old)
        return new

    async def _start_successor(self, old: LabNode, fault: Fault) -> LabNode:
        """Start an empty node at the addresses of `old`."""
        place = old.place
        if fault.successor == "new name":
            name = f"n{len(self._founders) + self._count}"
            tls_dir = place.tls_dir and place.tls_dir.with_name(name)
            place = replace(place, node_id=name, data_dir=place.data_dir.with_name(name), tls_dir=tls_dir)
        # "old name" keeps the old key too. The other successors, "new name" and "old name, new key", need a new one.
        if self._authority is not None and place.tls_dir is not None and fault.successor != "old name":
            await asyncio.to_thread(issue, self._authority, place.node_id, place.tls_dir, renew=True)
        return await self._cluster.start_instead(old, place, keeps_journal=self._successor_keeps_journal())

    async def _make_leader(self, node: LabNode) -> None:
        await self._until(
            f"{node.node_id} did not become the leader",
            lambda view: view["leader"] == node.node_id,
            ("transfer-leader", node.node_id),
        )

    async def _remove(self, node: LabNode) -> None:
        node.removed = True
        await self._until(
            f"{node.node_id} was not removed",
            lambda view: _role(view, node) is None,
            ("leave", node.node_id),
        )

    async def _add(self, node: LabNode) -> None:
        """Add a node. Until then, a member with its name may be the former one, which is listed but is dead."""

        # `met` lists the discovered nodes that are not members. An `empty` one has no data.
        def is_discovered(view: View) -> bool:
            return any(met["id"] == node.node_id and met["empty"] for met in view["met"])

        def is_added(view: View) -> bool:
            return any(member["id"] == node.node_id and member["alive"] for member in view["members"])

        await self._until(f"{node.node_id} was not discovered", is_discovered)
        await self._until(f"{node.node_id} was not added and connected", is_added, ("join", node.node_id))

    async def _until(
        self, failure: str, done: Callable[[View], bool], change: tuple[str, str] | None = None
    ) -> None:
        """Wait until the leader's view is `done`. Meanwhile keep requesting `change`, an action and a node id.

        Raises Unavailable, with `failure` and what the nodes report.
        """
        roles = "no node leads"
        refusal = ""
        deadline_s = time.monotonic() + STEP_S
        while time.monotonic() < deadline_s:
            number = await self._cluster.leader()
            leader = None if number is None else self._cluster.nodes[number]
            if leader is not None and (view := await leader.get_json("/v1/cluster")) is not None:
                if done(view):
                    return
                roles = f"{leader.node_id} lists " + ", ".join(
                    f"{m['id']} as {m['role']}" for m in view["members"]
                )
                if change is not None:
                    try:
                        await leader.send("POST", f"/v1/cluster/{change[0]}", {"node_id": change[1]})
                    except ShoalError as error:
                        refusal = str(error)
            await asyncio.sleep(_POLL_S)
        facts = "; ".join(filter(None, [roles, refusal, *await self._complaints()]))
        raise Unavailable(f"{failure} within {STEP_S:g} s: {facts}")

    async def _complaints(self) -> list[str]:
        views = await asyncio.gather(*(node.get_json("/v1/cluster") for node in self._cluster.nodes))
        return [f"{view['node_id']} says: {view['status']}" for view in views if view and view["status"]]


async def watch_removals(nodes: Sequence[LabNode], recorder: Recorder) -> None:
    """Record a violation for each node that says that it was removed although it was not. Runs until cancelled."""
    reported: set[LabNode] = set()

    async def check(node: LabNode) -> None:
        view = await node.get_json("/v1/cluster")
        # The response may come from the node's successor, which has the same address.
        if view and view["removed"] and not node.removed and node in nodes and node not in reported:
            reported.add(node)
            recorder.add(ViolationRecord(f"{node.node_id} is a member, but says: {view['status']}"))

    while True:
        await asyncio.gather(*map(check, nodes))
        await asyncio.sleep(2 * _POLL_S)


def _role(view: View, node: LabNode) -> str | None:
    return next((member["role"] for member in view["members"] if member["id"] == node.node_id), None)


def _votes(view: View, node: LabNode) -> bool:
    return _role(view, node) in {"follower", "leader"}
