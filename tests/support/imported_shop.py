"""A shop with a past, its export, and the answers that every copy of it must give."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import shoal
from shoal.errors import BeginningRemoved, ConditionFailed
from shoal.store.api import Store
from shoal.types import (
    ANY_VERSION,
    Condition,
    Event,
    EventFilter,
    NewEvent,
    Query,
    QueryItem,
    Snapshot,
    StreamWrite,
)
from tests.support.fixtures.http_node import running_node
from tests.support.ledger import booked, column, ledger
from tests.support.processes.shoald import clean_environ

SHOAL = (sys.executable, "-m", "shoal_host.cli")
BEGINNINGS = {"saved": 1_500, "vouchers": 3, "again": 4, "bare": 40}
"""The first versions of the streams that skip some in a copy. All but `again` are shortened."""
STREAMS = ("account-ada", "account-bob", *BEGINNINGS)
TRANSFER_EVENTS = 3


@dataclass
class Account:
    cents: int = 0

    def apply(self, event: Event) -> None:
        self.cents += event.data["cents"]

    @classmethod
    def upgrade(cls, snapshot: Snapshot) -> Account:
        return cls(snapshot.data["cents"])


class Shop(NamedTuple):
    """The exports of a shop in its middle and at its end, and its answers at these times."""

    half: Path
    half_answers: dict[str, Any]
    file: Path
    answers: dict[str, Any]


async def command(*arguments: object) -> Any:
    """Run a `shoal` command that must succeed, and return its JSON."""
    line = [*SHOAL, *map(str, arguments), "--json"]
    done = await asyncio.to_thread(
        subprocess.run, line, capture_output=True, env=clean_environ(), check=False
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    return json.loads(done.stdout)


def exported_shop(directory: Path, transfers: int = 8) -> Shop:
    """Run a shop that makes so many transfers between its other steps, and export it. Blocks."""
    return asyncio.run(_exported_shop(directory, transfers))


async def _exported_shop(directory: Path, transfers: int) -> Shop:
    async with running_node(directory / "original") as node, shoal.connect(node.url) as store:
        streams = store.streams

        async def trade() -> None:
            parts = (("account-ada", booked(2, -1)), ("account-bob", booked(1, 2)))
            writes = [StreamWrite(name, ANY_VERSION, events) for name, events in parts]
            await asyncio.gather(*(streams.append_many(writes) for _ in range(transfers)))

        async def shortened(name: str, removed: list[NewEvent]) -> None:
            for start in range(0, len(removed), 500):
                await streams.append(name, ANY_VERSION, removed[start : start + 500])
            await streams.append(name, ANY_VERSION, booked(2, 7))
            await streams.scavenge(name, keep_versions=2, require_snapshot=False)
            await trade()

        async def export(name: str) -> tuple[Path, dict[str, Any]]:
            await command("export", directory / name, "--url", node.url)
            found = await answers(store)
            await streams.delete("probe")
            return directory / name, found

        await trade()
        await shortened("saved", booked(BEGINNINGS["saved"], 10))
        await store.snapshots.save("saved", BEGINNINGS["saved"] - 1, {"cents": 15_000})
        await shortened("vouchers", booked(BEGINNINGS["vouchers"], event_type="redeemed", tags=["used"]))
        half = await export("half.jsonl")
        await streams.append("again", ANY_VERSION, booked(BEGINNINGS["again"], 100))
        await streams.delete("again")
        await streams.append("again", ANY_VERSION, booked(2, 5))
        await trade()
        await shortened("bare", booked(BEGINNINGS["bare"]))
        await streams.append_many([StreamWrite(name, ANY_VERSION, booked()) for name in BEGINNINGS])
        shop = Shop(*half, *await export("all.jsonl"))
    wanted = {
        "saved": Account(15_015),
        "again": Account(11),
        "bare": BeginningRemoved,
        "used": ConditionFailed,
    }
    assert wanted.items() <= shop.answers.items(), shop.answers
    assert (shop.answers["unused"], shop.answers["projection of saved"]) == ("accepted", BeginningRemoved)
    return shop


async def answers(store: Store) -> dict[str, Any]:
    """Return all that must be equal in a copy. This appends to the stream `probe`, which the answers leave out."""

    async def redeem(voucher: str) -> str:
        condition = Condition(Query([QueryItem(tags=[voucher])]))
        await store.streams.append_many([StreamWrite("probe", ANY_VERSION, booked())], condition=condition)
        return "accepted"

    async def project(pattern: str) -> list[int]:
        projection = ledger(selection=EventFilter(stream_pattern=pattern))
        await store.project(projection)
        return await asyncio.to_thread(column, projection, "SELECT cents FROM seen ORDER BY turn")

    events = await store.streams.read_all(count=None, allow_removed=True)
    return {
        "order": [
            (it.stream_id, it.version, it.event_id, it.data) for it in events if it.stream_id in STREAMS
        ],
        **{name: await _or_refusal(store.load(name, Account)) for name in STREAMS},
        **{voucher: await _or_refusal(redeem(voucher)) for voucher in ("used", "unused")},
        **{f"projection of {each}": await _or_refusal(project(each)) for each in ("account-*", "saved")},
    }


async def answers_at(url: str) -> dict[str, Any]:
    """Return the `answers` of a running node, or of its cluster."""
    async with shoal.connect(url, timeout_ms=30_000) as store:
        return await answers(store)


async def _or_refusal(call: Awaitable[Any]) -> Any:
    try:
        return await call
    except (BeginningRemoved, ConditionFailed) as error:
        return type(error)
