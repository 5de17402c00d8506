"""Uses an empty store through `shoal.connect`, `shoal.sync` and the command line, and collects the results.

    python -m tests.support.released.client URL STORE    prints JSON, using the release that this Python imports

Times and ids that the store generates are left out, so that the results of two releases can be compared.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable
from typing import Any

from click.testing import CliRunner
from msgspec import Struct

import shoal
import shoal.sync
from shoal import ANY_VERSION, NO_STREAM, Condition, NewEvent, Query, QueryItem, StreamWrite
from shoal.errors import ShoalError
from shoal.types import CaughtUp, Event, EventFilter
from shoal_host.group import main as command

EVENTS = [
    NewEvent("measured", {"n": n, "celsius": 20.5}, {"by": "client"}, [f"room:{n % 2}"], f"id-{n}")
    for n in range(4)
]
MADE_BY_THE_STORE = {"clock_time", "created", "created_us", "epoch_us", "event_id", "timestamp"}


def plain(value: Any) -> Any:
    """Converts a result to a JSON value."""
    if isinstance(value, Event):
        return [
            value.stream_id,
            value.version,
            value.position,
            value.event_type,
            repr(value.data),
            value.metadata,
        ]
    if isinstance(value, Struct):
        return without_times({name: plain(getattr(value, name)) for name in value.__struct_fields__})
    if isinstance(value, list | tuple):
        return [plain(each) for each in value]
    return value.hex() if isinstance(value, bytes) else value


def without_times(value: dict[str, Any]) -> dict[str, Any]:
    """Drops the fields that the store generates, which differ in every run."""
    return {name: each for name, each in value.items() if name not in MADE_BY_THE_STORE}


async def outcome(call: Awaitable[Any]) -> Any:
    """Returns the call's result as a JSON value. If the call fails, returns the error's `code` and `facts`."""
    try:
        return plain(await call)
    except ShoalError as error:
        return {"error": error.code, "facts": error.facts}


async def use_store(url: str, name: str) -> list[Any]:
    """Makes every kind of call on a remote store through the async API, and returns the results."""
    async with shoal.connect(url, store=name) as store:
        streams, snapshots = store.streams, store.snapshots
        condition = Condition(Query((QueryItem(("measured",), ("room:1",)),)))
        more = StreamWrite("b", ANY_VERSION, [NewEvent("said", "hello")])
        found = [
            await outcome(call)
            for call in (
                streams.append("a", NO_STREAM, EVENTS),
                streams.append("a", NO_STREAM, EVENTS),
                streams.append("a", 9, [NewEvent("late", None)]),
                streams.append("a", ANY_VERSION, [NewEvent("other", None, event_id="id-1")]),
                streams.append_many([more, StreamWrite("c", NO_STREAM, [NewEvent("raw", b"\x00\xff")])]),
                streams.append_many([more], condition),
                streams.read("a", 1, 2),
                streams.read("a", None, 2, "backward"),
                streams.read("none"),
                streams.read_all(2),
                streams.read_by_event_types(["said", "raw"]),
                streams.read_by_tags(["room:0"]),
                streams.find_event("id-2"),
                streams.get_version("a"),
                streams.list_streams(),
                streams.read_page("a", 0, 2),
                snapshots.save("a", 2, {"sum": 3}),
                snapshots.load("a"),
                snapshots.load_at("a", 1),
                store.aggregate("a"),
                streams.delete("c", hard=True),
                streams.append("c", ANY_VERSION, EVENTS),
            )
        ]
        return found + await tailed(store) + await consumed(store)


async def tailed(store: Any) -> list[Any]:
    """Returns the events that `streams.tail` yields before `CaughtUp`."""
    found = []
    async for event in store.streams.tail(EventFilter(), 0):
        if isinstance(event, CaughtUp):
            return found
        found.append(plain(event))
    return found


async def consumed(store: Any) -> list[Any]:
    """Acks pushed events. Then pulls, parks, replays and settles other events."""
    subscriptions, found = store.subscriptions, []
    async with subscriptions.subscribe("stream", "a", "pushed") as subscription:
        async for event in subscription:
            found.append([plain(event), event.attempt])
            await subscription.ack(event)
            if len(found) == len(EVENTS):
                break
    found.append(
        await outcome(subscriptions.create("tags", ["room:0"], "pulled", max_retries=3, ordered=False))
    )
    first, second = [event.lease for event in await subscriptions.pull("pulled", 2)]
    calls = (
        subscriptions.nack("pulled", [first], "park", reason="no such room"),
        subscriptions.ack_leases("pulled", [second]),
        subscriptions.parked("pulled"),
        subscriptions.replay_parked("pulled"),
        subscriptions.pull("pulled", 1, 1_000),
        subscriptions.ack_events("pulled", [("a", 0)]),
        subscriptions.parked("pulled"),
        subscriptions.reset("pulled", 10_000),
        subscriptions.get("none"),
    )
    return found + [await outcome(call) for call in calls]


def use_sync(url: str, name: str) -> list[Any]:
    """Appends to and reads from the store `name` through the blocking API, and returns the results."""
    with shoal.sync.connect(url, store=name) as store:
        version = store.streams.append("sync", NO_STREAM, EVENTS[:2])
        return [version, plain(store.streams.read("sync"))]


def use_commands(url: str, name: str) -> list[Any]:
    """Run a fixed list of `shoal` commands, and return the arguments, exit code and JSON output of each."""
    found = []
    for arguments in (
        ["append", "cli", "said", '{"text":"hello"}', "--json"],
        ["read", "cli", "--json"],
        ["streams", "--json"],
        ["query", "--type", "said", "--json"],
        ["subscription", "show", "pulled", "--json"],
        ["read", "none", "--json"],
    ):
        done = CliRunner().invoke(command, [*arguments, "--url", url, "--store", name])
        lines = [json.loads(line, object_hook=without_times) for line in done.stdout.splitlines()]
        found.append([arguments, done.exit_code, lines])
    return found


def use(url: str, name: str) -> list[Any]:
    """Exercises a store through the async API, the blocking API and the command line. This call blocks."""
    return [*asyncio.run(use_store(url, name)), *use_sync(url, name), *use_commands(url, name)]


if __name__ == "__main__":
    print(json.dumps(use(sys.argv[1], sys.argv[2])))  # noqa: T201 - the caller reads this output
