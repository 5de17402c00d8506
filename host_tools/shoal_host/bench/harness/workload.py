"""The events that every measurement appends. Each is about 200 bytes of JSON and is built just before use."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import msgspec

import shoal
from shoal.config import Config, StorageConfig
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NO_STREAM, NewEvent, StreamWrite

COMMON_TYPE: Final = "reading-taken"
RARE_TYPE: Final = "alarm-raised"
CLUSTER_ID: Final = "bench"
SENSORS: Final = tuple(f"room-{number:02}" for number in range(50))
_NOTE: Final = "taken by the sampler in the north corridor, second shelf, beside the window, shut"
_encode = msgspec.json.Encoder().encode
Append = Callable[[], Awaitable[object]]
"""A function that appends to one writer's stream, and returns once the append is durable."""


def payload(number: int) -> dict[str, Any]:
    """Return a sample sensor reading, which is about 200 bytes long as JSON."""
    return {
        "sensor": "board-7/temperature-3",
        "sequence": 1_000_000 + number,
        "celsius": 20.25 + number % 64 / 8,
        "humidity_percent": 40 + number % 20,
        "quality": "good",
        "note": _NOTE,
    }


def payload_json(number: int) -> bytes:
    """Return a sample sensor reading as encoded JSON, for stores that take bytes."""
    return _encode(payload(number))


def new_events(start: int, count: int, event_type: str = COMMON_TYPE) -> list[NewEvent]:
    """Build `count` events, numbered from `start`."""
    return [NewEvent(event_type, payload(number)) for number in range(start, start + count)]


def mixed_type(number: int, every: int) -> str:
    """Return the type of event `number`: the rare type for one event in `every`, and otherwise the common type."""
    return RARE_TYPE if number % every == every - 1 else COMMON_TYPE


def shape_label(writers: int, batch: int) -> str:
    """Describe a workload for the report."""
    return f"{writers} writer{'s' * (writers > 1)}, {batch} event{'s' * (batch > 1)} per append"


def writer(store: Store, stream_id: str, batch: int = 1, version: int = NO_STREAM) -> Append:
    """Return a function that appends `batch` events, with the previous append's result as the expected version."""

    async def append() -> None:
        nonlocal version
        version = int(await store.streams.append(stream_id, version, new_events(version + 1, batch)))

    return append


async def fill(store: Store, stream_id: str, events: int, *, batch: int = 1_000) -> None:
    """Append `events` events to a new stream."""
    for start in range(0, events, batch):
        await store.streams.append(stream_id, start - 1, new_events(start, min(batch, events - start)))


async def fill_in_turn(data_dir: str, events: int) -> int:
    """Build node n1 with the `SENSORS` reporting in turn, and return the size of its store. Runs in a child process.

    The journal's segments are small, so its start is dropped and a new member needs a copy of the databases.
    """
    config = Config(node_id="n1", cluster_id=CLUSTER_ID, storage=StorageConfig(segment_bytes=1 << 20))
    async with shoal.open(data_dir=data_dir, config=config) as store:

        async def report(number: int) -> None:
            data = {
                "celsius": 20 + number % 99 / 8,
                "humidity_percent": 50.5,
                "pressure_hpa": 1008.5,
                "battery_percent": 90,
            }
            await store.streams.append_many(
                [StreamWrite(name, ANY_VERSION, [NewEvent(COMMON_TYPE, data)]) for name in SENSORS]
            )

        rounds = range(events // len(SENSORS))
        for start in rounds[::20]:
            await asyncio.gather(*map(report, rounds[start : start + 20]))
    return await asyncio.to_thread(lambda: next(Path(data_dir).glob("db/g*/main-*.db")).stat().st_size)
