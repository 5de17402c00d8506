"""Makes the lab's HTTP requests to nodes, and records each request and its outcome for later checking."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import aiohttp
import msgspec

from shoal.client.problems import error_of
from shoal.errors import Outcome, ShoalError, StreamNotFound, WrongExpectedVersion
from shoal_host.lab.cluster import LabNode
from shoal_host.lab.history import HistoryEvent, Kind, Operation
from shoal_host.lab.recorder import OperationRecord, Recorder

T = TypeVar("T")


def content_of(event_type: str, data: Any) -> str:
    """Return a digest of an event's type and data that does not depend on the JSON formatting."""
    text = msgspec.json.encode([event_type, data], order="deterministic")
    return hashlib.sha256(text).hexdigest()[:16]


def name_of(client: str, number: int) -> str:
    """Return the name that identifies an event in the recorded operations. Clients also use it as the event id."""
    return f"{client}-{number}"


def placed_event(event: dict[str, Any]) -> HistoryEvent:
    """Convert an event from an HTTP response to a `HistoryEvent`, the form in which the lab records events."""
    name = event["event_id"]
    data = event["data"]
    # The lab identifies an event by an id that starts with "client-". If the store generated the id instead, build the
    # lab's id from the client and sequence number in the event's data.
    if not name.startswith("client-") and "client" in data:
        name = name_of(data["client"], data["n"])
    return HistoryEvent(
        event["stream_id"],
        name,
        content_of(event["event_type"], event["data"]),
        event["version"],
        event["position"],
    )


@dataclass(frozen=True, slots=True)
class Caller:
    """The context of a lab client: its name, the nodes and the store that it calls, and its recorder."""

    name: str
    rng: random.Random
    nodes: Sequence[LabNode]
    store: str
    recorder: Recorder
    session: aiohttp.ClientSession

    def begin(self, kind: Kind, **fields: Any) -> Call:
        """Start an operation at a random node."""
        return Call(self, kind, **fields)


class Call:
    """One client operation, from its invocation until its outcome is recorded."""

    def __init__(self, caller: Caller, kind: Kind, **fields: Any) -> None:
        self._session = caller.session
        self._node = caller.rng.choice(caller.nodes)
        self._url = f"{self._node.url}/v1/stores/{caller.store}"
        self._node_id = self._node.node_id
        self._recorder = caller.recorder
        self._fields: dict[str, Any] = fields | {"kind": kind, "client": caller.name}
        self._number = self._recorder.number()
        self._invoked_us = self._recorder.now_us()
        self.responded = True

    async def send(self, method: str, path: str, body: Any = None) -> dict[str, Any]:
        """Send the request to `path` below the store, and return the response body.

        Any ShoalError except StreamNotFound is recorded as the operation's outcome before it is raised.
        """
        try:
            return await self._send(method, path, body)
        except StreamNotFound:
            raise
        except ShoalError as error:
            self._fail(error)
            raise

    async def at_any_node(self, call: Awaitable[T]) -> T:
        """Like `send`, for a call of a client that chooses the nodes itself."""
        self._node_id = ""
        try:
            return await call
        except ShoalError as error:
            self._fail(error)
            raise

    def _fail(self, error: ShoalError) -> None:
        details = {"version": error.actual} if isinstance(error, WrongExpectedVersion) else {}
        self.end(error.outcome, error=error.code, **details)

    def end(self, outcome: Outcome, **fields: Any) -> None:
        """Record that the operation ended with `outcome`."""
        completed_us = self._recorder.now_us()
        operation = Operation(
            number=self._number,
            node=self._node_id,
            invoked_us=self._invoked_us,
            completed_us=None if outcome == "unknown" else completed_us,
            outcome=outcome,
            **(self._fields | fields),
        )
        self._recorder.add(OperationRecord(operation))

    async def _send(self, method: str, path: str, body: Any) -> dict[str, Any]:
        try:
            async with self._session.request(
                method, self._url + path, json=body, headers=self._node.headers
            ) as response:
                raw = await response.read()
                if response.status >= 400:
                    raise error_of(response.status, raw)
                value: dict[str, Any] = msgspec.json.decode(raw)
                return value
        except aiohttp.ClientConnectorError as error:
            self.responded = False
            raise NotSent(str(error)) from error
        except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError) as error:
            self.responded = False
            raise NoResponse(str(error) or "no response in time") from error


class NotSent(ShoalError):
    """The connection could not be made, so the node never saw the request."""

    code = "not-connected"
    title = "No connection"


class NoResponse(ShoalError):
    """The connection broke, or no response arrived in time."""

    code = "no-answer"
    title = "No response"

    def __init__(self, detail: str) -> None:
        super().__init__(detail, outcome="unknown")
