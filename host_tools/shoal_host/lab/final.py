"""Reads every node's events after all faults are healed, compares them, and asks for forks and subscriptions."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final
from urllib.parse import quote

from shoal.config import DEFAULT_STORE
from shoal.errors import Unavailable
from shoal.model.machine.subscriptions import PROJECTION_PREFIX
from shoal_host.lab.calls import placed_event
from shoal_host.lab.cluster import LabNode
from shoal_host.lab.history import HistoryEvent
from shoal_host.lab.recorder import Recorder, SubscriptionRecord, ViolationRecord
from shoal_host.local.children import poll

CONVERGE_S: Final = 60.0
_PAGE: Final = 1_000
_POLL_S: Final = 0.2


async def read_final(
    nodes: Sequence[LabNode], name: str = DEFAULT_STORE
) -> tuple[list[HistoryEvent], list[str]]:
    """Return the first node's events, and a message for each node whose events differ. Raises Unavailable."""
    path = f"/v1/stores/{name}/events?consistency=local"
    found = await _converge(nodes, path)
    stores = await asyncio.gather(*(_events(node, path) for node in nodes))
    for node, store in zip(nodes[1:], stores[1:], strict=True):
        if store != stores[0]:
            found.append(_difference(nodes[0], stores[0], node, store))
    return stores[0], found


async def read_subscriptions(node: LabNode, own_stores: set[str]) -> list[SubscriptionRecord]:
    """Return what is left in the subscriptions of all stores but the lab's own. Raises Unavailable."""
    found = []
    for store in sorted({each["name"] for each in (await _page(node, "/v1/stores"))["stores"]} - own_stores):
        for listed in (await _page(node, f"/v1/stores/{store}/subscription-stats"))["subscriptions"]:
            if listed["name"].startswith(PROJECTION_PREFIX):
                continue  # Its lag includes all that the tables have gained in the last minute.
            path = f"/v1/stores/{store}/subscriptions/{quote(listed['name'], safe='')}"
            stats = listed
            while stats.get("uncounted"):  # Each request counts more of a large backlog.
                stats = await _page(node, f"{path}/stats")
            parked = (await _page(node, f"{path}/parked?limit=1"))["events"]
            reason = parked[0]["reason"] if parked else ""
            found.append(SubscriptionRecord(store, stats["name"], stats["parked"], stats["lag"], reason))
    return found


async def note_forks(nodes: Sequence[LabNode], recorder: Recorder) -> None:
    """Record one violation for each node that has the finding `history-forked`, which no fault of the lab justifies."""
    for node in nodes:
        findings = (await node.get_json("/v1/health") or {}).get("findings", ())
        violation = ViolationRecord(f"{node.node_id} has the finding history-forked: see {node.node_id}.log")
        if any(each["kind"] == "history-forked" for each in findings) and violation not in recorder.lines:
            recorder.add(violation)


async def _converge(nodes: Sequence[LabNode], path: str) -> list[str]:
    """Wait until all nodes report the same head position, and return [].

    On a timeout, return a list with one message that describes the difference.
    """
    heads: list[int | None] = []
    try:
        async with asyncio.timeout(CONVERGE_S):
            while True:
                heads = [await _head(node, path) for node in nodes]
                if None not in heads and len(set(heads)) == 1:
                    return []
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        summary = ", ".join(f"{node.node_id} {head}" for node, head in zip(nodes, heads, strict=False))
        return [f"{CONVERGE_S:g} s after all faults were healed, the nodes' heads still differ: {summary}"]


async def _head(node: LabNode, path: str) -> int | None:
    page = await node.get_json(f"{path}&limit=1")
    return None if page is None else page["head"]


async def _events(node: LabNode, path: str) -> list[HistoryEvent]:
    events: list[HistoryEvent] = []
    after = 0
    while True:
        page = await _page(node, f"{path}&after={after}&limit={_PAGE}")
        events += map(placed_event, page["events"])
        if page["next"] >= page["head"]:
            return events
        after = page["next"]


async def _page(node: LabNode, path: str) -> dict[str, Any]:
    """Retry a request until the node responds. Raises Unavailable."""
    with suppress(TimeoutError):
        return await asyncio.wait_for(poll(lambda: node.get_json(path), _POLL_S), CONVERGE_S)
    raise Unavailable(f"{node.node_id} does not respond to GET {path}, although all faults are healed")


def _difference(
    one: LabNode, store: Sequence[HistoryEvent], other: LabNode, others: Sequence[HistoryEvent]
) -> str:
    both = zip(store, others, strict=False)
    same = next((number for number, (a, b) in enumerate(both) if a != b), min(len(store), len(others)))
    shown = [f"{events[same]}" if same < len(events) else "nothing" for events in (store, others)]
    return f"{one.node_id} and {other.node_id} differ from event {same + 1} on: {shown[0]} and {shown[1]}"
