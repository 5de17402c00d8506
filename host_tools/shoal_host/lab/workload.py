"""Clients that append and read over HTTP at any node, and record every request, including each retry.

Some append through `shoal.connect` instead, whose channel and retries are then part of one recorded operation.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import aiohttp

from shoal.client import connect
from shoal.config import DEFAULT_STORE
from shoal.errors import ShoalError, StreamNotFound, WrongExpectedVersion
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NO_STREAM, Consistency, NewEvent
from shoal_host.lab.calls import Call, Caller, content_of, name_of, placed_event
from shoal_host.lab.cluster import LabNode
from shoal_host.lab.consumer import Consumer, drain
from shoal_host.lab.history import DRAIN, HistoryEvent, placed
from shoal_host.lab.recorder import Recorder

TIMEOUT_S: Final = 2.0
"""How long a client waits for a response before the outcome counts as unknown."""
DRAIN_S: Final = 20.0
_SHARED: Final = ("shared-1", "shared-2", "shared-3")
_CONSISTENCIES: Final[tuple[Consistency, ...]] = ("linearizable", "linearizable", "leader", "local")
_PAGE: Final = 20
_PAUSE_S: Final = 0.04
_PAUSE_AFTER_ERROR_S: Final = 0.1


class Client:
    """A test client that sends random appends and reads to the cluster, one at a time."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._name = caller.name
        self._rng = caller.rng
        self._sent = 0
        self._own_version: int | None = NO_STREAM
        """The version of this client's own stream, or None after an append with an unknown outcome."""
        self._seen: dict[str, int] = {}
        self._head = 0
        self._unconfirmed: tuple[str, list[dict[str, Any]], int] | None = None
        """The stream, events and expected version of an append with an unknown outcome, which may be retried next."""

    async def run(self, stop: asyncio.Event) -> None:
        """Perform operations until `stop` is set."""
        while not stop.is_set():
            pause_s = _PAUSE_S * self._rng.random()
            if not await self._perform_operation():
                pause_s += _PAUSE_AFTER_ERROR_S
            await asyncio.sleep(pause_s)

    async def _perform_operation(self) -> bool:
        """Perform one operation, and return whether the node responded."""
        if self._unconfirmed is not None and self._rng.random() < 0.5:
            stream_id, events, expected = self._unconfirmed
            self._unconfirmed = None
            return await self._append(stream_id, events, expected)
        self._unconfirmed = None
        choose = self._rng.choices(
            (self._append_own, self._append_shared, self._read_stream, self._read_all), (5, 5, 3, 2)
        )[0]
        return await choose()

    async def _append_own(self) -> bool:
        """Append to a stream that only this client writes, expecting its exact version."""
        if self._own_version is None:
            return await self._read(self._name, "linearizable")
        return await self._append(self._name, self._events(), self._own_version)

    async def _append_shared(self) -> bool:
        """Append to a stream that all clients write, expecting either any version or the last version seen."""
        stream_id = self._rng.choice(_SHARED)
        expected = self._rng.choice((ANY_VERSION, self._seen.get(stream_id, NO_STREAM)))
        return await self._append(stream_id, self._events(), expected)

    async def _read_stream(self) -> bool:
        return await self._read(self._rng.choice((self._name, *_SHARED)), self._rng.choice(_CONSISTENCIES))

    def _events(self) -> list[dict[str, Any]]:
        """Create one or more events. Most batches have client-chosen ids, so the store can detect duplicates."""
        made: list[dict[str, Any]] = []
        own_ids = self._rng.random() < 0.7
        for _ in range(self._rng.choice((1, 1, 1, 2, 5))):
            self._sent += 1
            data = {"client": self._name, "n": self._sent, "text": "x" * self._rng.choice((0, 40, 400))}
            event_id = {"event_id": name_of(self._name, self._sent)} if own_ids else {}
            made.append({"event_type": "lab_tried", "data": data, **event_id})
        return made

    async def _append(self, stream_id: str, events: list[dict[str, Any]], expected: int) -> bool:
        sent = tuple(
            HistoryEvent(
                stream_id,
                name_of(self._name, event["data"]["n"]),
                content_of(event["event_type"], event["data"]),
            )
            for event in events
        )
        call = self._caller.begin("append", stream_id=stream_id, events=sent, expected_version=expected)
        try:
            first, version, position = await self._send_append(call, stream_id, events, expected)
        except ShoalError as error:
            self._handle_append_error(error, stream_id, events, expected)
            return call.responded
        stored = placed(sent, first, position)
        call.end("applied", events=stored, version=version, position=position)
        self._remember_version(stream_id, version)
        return True

    async def _send_append(
        self, call: Call, stream_id: str, events: list[dict[str, Any]], expected: int
    ) -> tuple[int, int, int]:
        """Return the first version, the last version and the last position."""
        sent = await call.send("POST", f"/streams/{stream_id}?expected_version={expected}", events)
        return sent["first_version"], sent["version"], sent["position"]

    def _handle_append_error(
        self, error: ShoalError, stream_id: str, events: list[dict[str, Any]], expected: int
    ) -> None:
        if isinstance(error, WrongExpectedVersion):
            self._remember_version(stream_id, error.actual)
        elif error.outcome == "unknown":
            if "event_id" in events[0]:  # without ids, a retry could store the events twice
                self._unconfirmed = stream_id, events, expected
            if stream_id == self._name:
                self._own_version = None

    def _remember_version(self, stream_id: str, version: int) -> None:
        self._seen[stream_id] = version
        if stream_id == self._name:
            self._own_version = version

    async def _read(self, stream_id: str, consistency: Consistency) -> bool:
        """Read a stream, starting a few events before the last version that this client has seen."""
        after = max(0, self._seen.get(stream_id, NO_STREAM) - 3)
        call = self._caller.begin("read", stream_id=stream_id, consistency=consistency, after=after)
        path = f"/streams/{stream_id}?from={after}&limit={_PAGE}&consistency={consistency}"
        try:
            response = await call.send("GET", path)
        except StreamNotFound:
            call.end("applied", version=NO_STREAM)
            self._remember_version(stream_id, NO_STREAM)
            return True
        except ShoalError:
            return call.responded
        call.end("applied", version=response["version"], events=tuple(map(placed_event, response["events"])))
        self._remember_version(stream_id, response["version"])
        return True

    async def _read_all(self) -> bool:
        after = max(0, self._head - self._rng.randrange(_PAGE))
        consistency = self._rng.choice(_CONSISTENCIES)
        call = self._caller.begin("read_all", consistency=consistency, after=after)
        path = f"/events?after={after}&limit={_PAGE}&consistency={consistency}"
        try:
            response = await call.send("GET", path)
        except ShoalError:
            return call.responded
        self._head = response["head"]
        call.end("applied", position=response["head"], events=tuple(map(placed_event, response["events"])))
        return True


class ConnectedClient(Client):
    """A test client that appends as programs do, on the channel to the leader."""

    _store: Store

    async def run(self, stop: asyncio.Event) -> None:
        """Perform operations until `stop` is set."""
        nodes = self._caller.nodes
        store = self._caller.store
        timeout_ms = int(TIMEOUT_S * 1_000)
        urls = [node.url for node in nodes]
        async with connect(*urls, store=store, token=nodes[0].token, timeout_ms=timeout_ms) as self._store:
            await super().run(stop)

    async def _send_append(
        self, call: Call, stream_id: str, events: list[dict[str, Any]], expected: int
    ) -> tuple[int, int, int]:
        new = [NewEvent(**event) for event in events]
        done = await call.at_any_node(self._store.streams.append(stream_id, expected, new))
        return done.first_version, int(done), done.position


class Workload:
    """Runs the clients inside `async with`. On exit, operations in progress are allowed to finish.

    The first `connected` of the clients use `shoal.connect`.
    """

    def __init__(
        self,
        clients: int,
        seed: int,
        nodes: Sequence[LabNode],
        recorder: Recorder,
        *,
        consumers: int = 0,
        connected: int = 0,
        store: str = DEFAULT_STORE,
    ) -> None:
        self._clients = clients
        self._connected = connected
        self._consumers = consumers
        self._caller = partial(_caller, seed, nodes, store, recorder)
        self._tasks: list[asyncio.Task[None]] = []
        self._stop = asyncio.Event()
        self._session: aiohttp.ClientSession

    async def __aenter__(self) -> Workload:
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S)
        self._session = aiohttp.ClientSession(timeout=timeout, connector=aiohttp.TCPConnector(limit=0))
        kinds: list[type[Client | Consumer]] = [ConnectedClient] * self._connected
        kinds += [Client] * (self._clients - self._connected)
        consumers: list[type[Client | Consumer]] = [Consumer] * self._consumers
        for role, workers in (("client", kinds), ("consumer", consumers)):
            for number, worker in enumerate(workers, 1):
                caller = self._caller(self._session, f"{role}-{number}")
                self._tasks.append(asyncio.create_task(worker(caller).run(self._stop), name=caller.name))
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._stop.set()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._session.close()

    def check(self) -> None:
        """Re-raise the exception of any failed client.

        A client fails only on a bug in the lab or an invalid response.
        """
        for task in self._tasks:
            if task.done():
                task.result()


async def drain_all(
    seed: int, nodes: Sequence[LabNode], recorder: Recorder, store: str = DEFAULT_STORE
) -> None:
    """Consume the events that the subscription has not delivered yet. Raises Unavailable."""
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=DRAIN_S)) as session:
        await drain(_caller(seed, nodes, store, recorder, session, DRAIN), DRAIN_S)


def _caller(
    seed: int,
    nodes: Sequence[LabNode],
    store: str,
    recorder: Recorder,
    session: aiohttp.ClientSession,
    name: str,
) -> Caller:
    rng = random.Random(f"{seed} {name}")  # noqa: S311 - the same seed must give the same choices
    return Caller(name, rng, nodes, store, recorder, session)
