"""What a board holds, as its HTTP API shows it: recorded of one release, then asked of another.

An answer is kept as `[status, body]` under the path that was asked. Numbers with a fraction are kept as text, so that
every digit counts.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import quote

import aiohttp

Answers = dict[str, Any]

ALL = "limit=10000&system=true"
SENT = frozenset({"data", "metadata", "selector"})
"""What users sent comes back without a change; to what the store itself says a later release may add."""

ADDED = frozenset({"clock_time"})
"""What boards of the first release do not say of what later ones have given them."""


async def ask(session: aiohttp.ClientSession, url: str, path: str) -> Any:
    """`[status, body]` of a GET; of a problem its code, since the words may become better."""
    async with session.get(url + path) as answer:
        body = json.loads(await answer.text(), parse_float=str)
        return [answer.status, body if answer.status == 200 else body["code"]]


async def ask_again(session: aiohttp.ClientSession, url: str, paths: Iterable[str]) -> Answers:
    """What a board answers to the paths that another was asked."""
    return {path: await ask(session, url, path) for path in paths}


async def everything(session: aiohttp.ClientSession, url: str, deleted: Iterable[str] = ()) -> Answers:
    """All that the stores of a board hold; `deleted` are streams of the store `main` that no list has any more."""
    found: Answers = {}

    async def note(path: str) -> Any:
        found[path] = await ask(session, url, path)
        return found[path][1]

    for store in (await note("/v1/stores"))["stores"]:
        base = f"/v1/stores/{store['name']}"
        await note(f"{base}/events?{ALL}")
        for stream in (await note(f"{base}/streams?{ALL}"))["streams"]:
            await note(f"{base}/streams/{quote(stream['stream_id'], safe='')}/snapshots")
        for subscription in (await note(f"{base}/subscriptions"))["subscriptions"]:
            await note(f"{base}/subscriptions/{quote(subscription['name'], safe='')}/parked?limit=10000")
    for stream_id in deleted:
        await note(f"/v1/streams/{quote(stream_id, safe='')}")
    return found


def lost(old: Any, new: Any, where: str = "") -> Iterator[str]:
    """Where `new` lacks or changes something that `old` says; what only `new` has is fine."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            place = f"{where}/{key}"
            if key not in new:
                if key not in ADDED:
                    yield f"{place} is missing"
            elif key in SENT and value != new[key]:
                yield f"{place} was {value!r} and is {new[key]!r}"
            else:
                yield from lost(value, new[key], place)
    elif isinstance(old, list) and isinstance(new, list):
        if len(old) != len(new):
            yield f"{where} had {len(old)} items and has {len(new)}"
        for number, (value, other) in enumerate(zip(old, new, strict=False)):
            yield from lost(value, other, f"{where}/{number}")
    elif old != new:
        yield f"{where} was {old!r} and is {new!r}"
