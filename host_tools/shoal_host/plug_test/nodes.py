"""Finds the nodes of a plug test (`shoal lab --url`, in which the owner cuts the power), and sends single requests.

The store's client would hide what the test looks for: it retries, changes nodes, and waits for positions it has seen.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeVar

import msgspec

from shoal.base.timeouts import LONG
from shoal.client import wire
from shoal.client.http_messages import HttpRequest
from shoal.client.http_request import HttpExchange
from shoal.errors import StreamNotFound, Unavailable
from shoal_host.admin.cluster_client import NodeResponse, views
from shoal_host.admin.diagnosis import best_view
from shoal_host.plug_test.ledger import Stored
from shoal_host.terminal.exits import UNAVAILABLE, USAGE, Failure

_EVENT_TYPE: Final = "lab_tried"

T = TypeVar("T")


class Process(msgspec.Struct):
    """The node that responds at a URL, and how long it has run."""

    node_id: str
    uptime_s: float


class Page(msgspec.Struct):
    """A part of a stream, and the version at which the next part begins."""

    events: list[Stored]
    next: int | None


class _Info(msgspec.Struct):
    node: Process


class _Appended(msgspec.Struct):
    version: int
    position: int


def choose_nodes(given: int, responses: Sequence[NodeResponse]) -> dict[str, str]:
    """Return the URL of each member that stores events, by its id. Raises ShoalError unless all have responded.

    The first `given` responses come from the addresses that the owner has named.
    """
    for each in responses[:given]:
        # The usual advice, to ask another member, would be wrong here.
        if isinstance(each.error, Unavailable):
            raise Failure(f"there can be no verdict unless every node responds: {each.error}", UNAVAILABLE)
        if each.error is not None:
            raise each.error
    found = views(responses)
    members = best_view(found).members
    urls = {each.view.node_id: each.url for each in reversed(responses) if each.view is not None}
    if len({view.cluster_id for view in found}) > 1 or urls.keys() - {member.id for member in members}:
        raise Failure(
            "these nodes are not members of one cluster: test each cluster or single node alone", USAGE
        )
    wanted = [member.id for member in members if member.role != "witness"]
    if away := [name for name in wanted if name not in urls]:
        raise Failure(
            f"there can be no verdict without {', '.join(away)}: start every member, and pass an address that this "
            "computer can reach with a further --url",
            UNAVAILABLE,
        )
    return {name: urls[name] for name in wanted}


class HttpNodes:
    """The requests of a plug test. Each is sent once, and raises ShoalError if it fails."""

    def __init__(self, exchange: HttpExchange) -> None:
        self._exchange = exchange

    async def append(self, url: str, stream: str, event_id: str, text: str) -> Stored:
        """Append one event, and return it as it was acknowledged."""
        data = {"text": text}
        body = msgspec.json.encode(
            {"events": [{"event_id": event_id, "event_type": _EVENT_TYPE, "data": data}]}
        )
        done = await self._send(url, HttpRequest("POST", f"/v1/streams/{stream}", body=body), _Appended)
        return Stored(done.version, done.position, event_id, _EVENT_TYPE, data)

    async def read(self, url: str, stream: str, start: int) -> Page:
        """Read a page of the node's own copy."""
        params = {"from": str(start), "limit": "1000", "consistency": "local"}
        request = HttpRequest("GET", f"/v1/streams/{stream}", params)
        try:
            return await self._send(url, request, Page)
        except StreamNotFound:
            return Page([], None)

    async def process(self, url: str) -> Process:
        """Ask for the node's id and uptime."""
        return (await self._send(url, HttpRequest("GET", "/v1/info"), _Info)).node

    async def _send(self, url: str, request: HttpRequest, shape: type[T]) -> T:
        # A board without power does not even refuse a connection, so only these timeouts end a request.
        response = await self._exchange.send(url, request, LONG.probe_ms, LONG.connect_ms)
        return wire.decode(response.body, shape)
