"""A node's data as its HTTP API returns it, recorded from one release and compared with another.

A response is stored as `[status, body]` under the requested path. Numbers with a fraction are stored as text, so
that every digit is compared.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any
from urllib.parse import quote

import aiohttp

from tests.support.waiting import eventually

Responses = dict[str, Any]

ALL = "limit=10000&system=true"
SENT = frozenset({"data", "metadata", "selector"})
"""Fields that hold user data, which must match exactly between releases. Other fields may gain new keys."""

ADDED = frozenset({"clock_time"})
"""Fields that may be missing from a response, because the first release does not know them."""


async def get_response(session: aiohttp.ClientSession, url: str, path: str) -> Any:
    """Send a GET, and return `[status, body]`.

    For an error response, the error code replaces the body, because the wording may differ between releases.
    """
    async with session.get(url + path) as response:
        body = json.loads(await response.text(), parse_float=str)
        if path == "/v1/outputs" and response.status == 200:
            for output in body["outputs"]:
                del output["status"]  # It describes the running process, and is not stored.
        if path == "/v1/alarms" and response.status == 200:
            for alarm in body["alarms"]:
                alarm.pop("mutes", None)  # The mutes of a recording have ended by the time it is read.
                if "has been silent since" in (alarm.get("warning") or ""):
                    alarm["warning"] = None  # The sensors of a recording have been silent ever since.
        return [response.status, body if response.status == 200 else body["code"]]


async def get_all(session: aiohttp.ClientSession, url: str, paths: Iterable[str]) -> Responses:
    """A node's responses to the given paths, once it has evaluated its alarms, which it does just after its start."""
    return {
        path: await eventually(
            partial(get_response, session, url, path),
            lambda response, path=path: (
                "/alarms" not in path or "has not been evaluated yet" not in str(response)
            ),
        )
        for path in paths
    }


async def everything(session: aiohttp.ClientSession, url: str, deleted: Iterable[str] = ()) -> Responses:
    """All data in a node's stores. `deleted` names streams of the store `main` that are no longer listed."""
    found: Responses = {}

    async def note(path: str) -> Any:
        found[path] = await get_response(session, url, path)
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


def _comparable(listed: dict[str, Any]) -> dict[str, Any]:
    """Up to 0.10.0, a listed alarm could have its true condition in another field, and worded `for_ms` differently."""
    if not {"condition", "for_ms", "description"} <= listed.keys():
        return listed
    others = dict(listed)
    conditions = [others.pop(key, None) for key in ("full_condition", "problem", "unchanged", "condition")]
    others["description"] = re.sub(r" for \d[^.]*\.$", " for a while.", others["description"])
    return others | {"condition": next(filter(None, conditions))}


def first_replays(responses: Responses) -> Responses:
    """The statistics that must show the replays which releases up to 0.11.0 have listed among the parked events."""
    return {
        path.replace("/parked?limit=10000", "/stats"): [200, {"first_waiting": first}]
        for path, (_, body) in responses.items()
        if "/parked?" in path
        and (first := next((each["position"] for each in body["events"] if each["replaying"]), None))
    }


def lost(old: Any, new: Any, where: str = "") -> Iterator[str]:
    """Yields each place where `new` lacks or changes something in `old`. Additions are allowed."""
    if isinstance(old, dict) and isinstance(new, dict):
        old, new = _comparable(old), _comparable(new)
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
        # A replay is no longer listed as parked. `first_replays` finds it.
        old, new = (
            [each for each in items if not (isinstance(each, dict) and each.get("replaying") is True)]
            for items in (old, new)
        )
        if len(old) != len(new):
            yield f"{where} had {len(old)} items and has {len(new)}"
        for number, (value, other) in enumerate(zip(old, new, strict=False)):
            yield from lost(value, other, f"{where}/{number}")
    elif old != new:
        yield f"{where} was {old!r} and is {new!r}"
