"""A fake external system to which outputs send events, and helpers that manage an output over HTTP."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from shoal.features.connectors.outputs.target import Refused
from shoal.types import Event
from tests.support.fixtures.http_node import HttpNode
from tests.support.waiting import eventually


class FakeTarget:
    """A fake destination for an output connector, which records the data of the events sent to it.

    While `failure` is set, `send` raises it. `named` contains the data of events that `send` refuses individually.
    `unnamed` contains the data of events that make `send` refuse the whole batch.
    """

    def __init__(self) -> None:
        self.received: list[Any] = []
        self.batches: list[int] = []
        self.id: str | None = None
        self.failure: Exception | None = None
        self.named: set[Any] = set()
        self.unnamed: set[Any] = set()

    async def connect(self) -> str | None:
        """Always succeed, even while a failure is simulated, like a server that checks permissions only on writes."""
        return self.id

    async def send(self, events: Sequence[Event]) -> Mapping[int, str]:
        self.batches.append(len(events))
        if self.failure is not None:
            raise self.failure
        if any(event.data in self.unnamed for event in events):
            raise Refused("some row is bad")
        self.received += [event.data for event in events if event.data not in self.named]
        return {event.position: f"{event.data} is bad" for event in events if event.data in self.named}

    async def close(self) -> None:
        """There is nothing to release."""


async def set_output(node: HttpNode, url: str = "shoal+http://127.0.0.1:1", **fields: Any) -> None:
    """Set the output `out`."""
    reply = await node.call("PUT", "/v1/outputs/out", {"url": url, **fields})
    assert reply.status == 200, reply.body


async def until_status(node: HttpNode, **wanted: Any) -> dict[str, Any]:
    """Wait until the status of the output `out` has these values, and return it."""
    reply = await eventually(
        lambda: node.call("GET", "/v1/outputs/out"),
        lambda reply: reply.status == 200 and wanted.items() <= reply.json["status"].items(),
    )
    return reply.json["status"]
