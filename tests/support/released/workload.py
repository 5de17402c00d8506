"""Writes every kind of data to a node that runs a released version, to produce its files as test data."""

from __future__ import annotations

from base64 import b64encode
from typing import Any
from urllib.parse import quote

import aiohttp
import cbor2

DELETED = ("deleted", "deleted-for-ever", "never-written")
"""Streams that must not appear in a listing, because they were deleted or never written."""

SETTINGS_PATHS = (
    "/v1/retention",
    "/v1/corrections",
    "/v1/alarms",
    "/v1/mp/devices",
    "/v1/dashboard",
    "/v1/outputs",
    "/v1/events/step-1-1/graph",
    "/v1/correlations/job-2",
    *(f"/v1/overrides?stream=rolled-up-{run}" for run in (1, 2)),
    *(f"/v1/series?stream=rolled-up-{run}&field=celsius&every=1d" for run in (1, 2)),
    *(f"/v1/overrides?stream=mended-{run}" for run in (1, 2)),
    *(f"/v1/series?stream=mended-{run}&field=celsius&every=1d" for run in (1, 2)),
    *(f"/v1/series?stream=mended-{run}&field=celsius&every=1d&time_mean=true" for run in (1, 2)),
    *(f"/v1/series?stream=blanks-{run}&field=watts&every=1d&time_mean=true" for run in (1, 2)),
)
"""The routes that return what the functions `_use_level_*` have set up."""

ARCHIVE_NAME = "usb"

NOWHERE = "shoal+https://token@central.invalid?ca=/missing/ca.pem"
"""The target of an output. The authority's file is missing on purpose, so that a node connects to nothing."""

ODD_NAME = "küche ☃/a b?c"

FORCE = {"force": True}
"""The body of a delete that does not wait for subscriptions. Releases that never wait ignore it."""


class Writer:
    """Sends requests to a node and checks the status of each response."""

    def __init__(self, session: aiohttp.ClientSession, url: str) -> None:
        self.session = session
        self.url = url

    async def call(self, method: str, path: str, body: Any = None, status: int = 200) -> Any:
        """Returns the body of the response, which must have this status. A `bytes` body is sent as CBOR."""
        sent: dict[str, Any] = {} if body is None else {"json": body}
        if isinstance(body, bytes):
            sent = {"data": body, "headers": {"Content-Type": "application/cbor"}}
        async with self.session.request(method, f"{self.url}/v1/{path}", **sent) as response:
            assert response.status == status, (method, path, response.status, await response.text())
            return (
                None if status == 204 or isinstance(body, bytes) else await response.json(content_type=None)
            )

    async def append(self, stream_id: str, events: Any, status: int = 201, store: str = "main") -> Any:
        return await self.call("POST", f"stores/{store}/streams/{quote(stream_id, safe='')}", events, status)

    async def copy(self, events: Any, headers: dict[str, str]) -> str | None:
        """Sends events as the output of another store does, and returns the receipts in the response."""
        url, body = f"{self.url}/v1/copies", {"events": events}
        async with self.session.post(url, json=body, headers=headers) as response:
            assert (response.status, await response.json()) == (200, {"refused": {}})
            return response.headers.get("Shoal-Receipts")

    async def receipts(self) -> str | None:
        """Returns the receipts of the senders that the workload and the log imitate. This stores nothing."""
        return await self.copy([], {"Shoal-Receipts": ",".join(f".{run:016x}" for run in (1, 2))})

    async def pull(self, name: str, count: int) -> list[str]:
        """Pulls the next `count` events of a subscription, and returns their leases."""
        pulled = await self.call("POST", f"subscriptions/{name}/pull", {"count": count})
        leases = [event["lease"] for event in pulled["events"]]
        assert len(leases) == count, (name, leases)
        return leases

    async def settle(self, name: str, how: str, **sent: Any) -> None:
        await self.call("POST", f"subscriptions/{name}/{how}", sent)


def readings(first: int, count: int) -> list[dict[str, Any]]:
    """Returns `count` sample events, each with an explicit id, tags and metadata."""
    return [
        {
            "event_type": "measured" if at % 3 else "calibrated",
            "data": {"at": at, "celsius": 20 + at / 8},
            "metadata": {"correlation_id": f"c-{at}"},
            "tags": [f"room:{at % 3}", "indoors"],
            "event_id": f"reading-{at}",
        }
        for at in range(first, first + count)
    ]


async def write_first_run(writer: Writer) -> None:
    """Writes the test data of the node's first run. The clean shutdown afterwards commits it to SQLite."""
    await _append_every_kind(writer)
    await _define_subscriptions(writer)
    await writer.call("PUT", "stores/second", status=201)
    await writer.call("PUT", "stores/dropped", status=201)
    await writer.append("other", readings(0, 3), store="second")
    await writer.append("other", readings(0, 3), store="dropped")
    await _change_everything(writer, 1)
    acked, parked = await writer.pull("one-stream", 2)
    await writer.settle("one-stream", "ack", leases=[acked])
    await writer.settle("one-stream", "nack", leases=[parked], action="park", reason="holds its stream up")
    await _use_level_two(writer, 1)
    await _use_level_three(writer, 1)
    await _use_level_four(writer, 1)
    await _use_level_five(writer, 1)
    await _use_level_six(writer, 1)
    await _use_level_seven(writer, 1)
    await _use_level_eight(writer, 1)


async def write_second_run(writer: Writer) -> None:
    """Makes the writes of the second run. The node is then killed, so the last writes are only in the journal."""
    await writer.append("sensor-0", readings(0, 2), status=200)  # a duplicate
    await writer.call("DELETE", "stores/dropped", status=204)
    await writer.call("PUT", "stores/dropped", status=201)
    await writer.append("anew", readings(9, 1), store="dropped")
    await writer.append("other", readings(3, 3), store="second")
    await writer.call("DELETE", "streams/deleted", FORCE, status=204)
    await writer.call("DELETE", "streams/deleted-for-ever?hard=true", status=204)
    tried_before = await writer.pull("all", 1)  # It is redelivered alone.
    await writer.settle("all", "ack", leases=tried_before)
    await _change_everything(writer, 2)
    await writer.call("POST", "subscriptions/all/parked/replay?limit=1")
    await writer.call("POST", "subscriptions/begun-again/reset", {"to": 5})
    await writer.call("DELETE", "subscriptions/passing", status=204)
    await _use_level_two(writer, 2)
    await _use_level_three(writer, 2)
    await _use_level_four(writer, 2)
    await _use_level_five(writer, 2)
    await _use_level_six(writer, 2)
    await _use_level_seven(writer, 2)
    await _use_level_eight(writer, 2)


async def _use_level_two(writer: Writer, run: int) -> None:
    """Uses the features of level 2, such as event times, scavenging, retention, time corrections and alarms."""
    stream_id = f"imported-{run}"
    dated = [
        {**event, "occurred_at": f"2026-01-0{day}T12:00:00Z"} for day, event in enumerate(readings(0, 4), 1)
    ]
    await writer.append(stream_id, dated)
    removal = {"before_version": 2, "require_snapshot": False, "force": True}
    await writer.call("POST", f"streams/{stream_id}/scavenge", removal)
    await writer.call("PUT", f"retention/policy-{run}", {"pattern": stream_id, "max_count": 1_000})
    shift = {"id": f"shift-{run}", "from_position": run, "to_position": 3, "shift_us": -60_000_000}
    await writer.call("POST", "corrections", shift)
    condition = {"kind": "value", "field": "celsius", "stream": stream_id, "above": 90}
    await writer.call("PUT", f"alarms/hot-{run}", {"condition": condition, "for_ms": 60_000})
    await writer.call("PUT", f"mp/devices/chip-{run}", {"key": f"{run:064x}"})


async def _use_level_three(writer: Writer, run: int) -> None:
    """Uses the features of level 3, such as `skip_known`, archives, causation, outputs and the dashboard."""
    stream_id = f"archived-{run}"
    await writer.append(stream_id, readings(0, 4))
    await writer.call("POST", f"streams/{stream_id}", {"events": readings(2, 4), "skip_known": True}, 201)
    removal = {"before_version": 4, "require_snapshot": False, "force": True, "archive": ARCHIVE_NAME}
    await writer.call("POST", f"streams/{stream_id}/scavenge", removal)
    policy = {"pattern": stream_id, "max_count": 1_000, "archive": ARCHIVE_NAME}
    await writer.call("PUT", f"retention/archiving-{run}", policy)
    for step in range(3):
        metadata = {"causation_id": f"step-{run}-{step - 1}", "correlation_id": f"job-{run}"}
        event = {"event_type": "done", "data": step, "metadata": metadata, "event_id": f"step-{run}-{step}"}
        await writer.append(f"steps-{step % 2}", [event])
    conditions = {
        "leak": {"kind": "value", "field": "state", "stream": stream_id, "equals": "ON"},
        "quiet": {"kind": "silent", "stream": stream_id, "types": ["measured"]},
    }
    for name, condition in conditions.items():
        await writer.call("PUT", f"alarms/{name}-{run}", {"condition": condition, "for_ms": 10**13})
    chart = {"title": f"Run {run}", "query": {"stream": stream_id, "field": "celsius"}}
    await writer.call("PUT", "dashboard", {"charts": [chart]})
    await writer.call(
        "PUT", f"outputs/central-{run}", {"url": NOWHERE, "stream_pattern": "steps-*", "prefix": "a-"}
    )


async def _use_level_four(writer: Writer, run: int) -> None:
    """Uses roll-ups and descriptions, which came with level 4."""
    stream_id = f"rolled-up-{run}"
    dated = [
        {**event, "occurred_at": f"2026-01-0{1 + at // 2}T12:0{at}:00Z"}
        for at, event in enumerate(readings(0, 6))
    ]
    await writer.append(stream_id, dated)
    policy = {"pattern": stream_id, "max_count": 1_000, "roll_up_ms": 3_600_000}
    await writer.call("PUT", f"retention/rolling-{run}", policy)
    removal = {"before_version": 5, "require_snapshot": False, "force": True}
    await writer.call("POST", f"streams/{stream_id}/scavenge", removal)
    override = {"title": f"Cellar {run}", "group": "Below", "fields": {"celsius": {"label": "Air"}}}
    await writer.call("PATCH", f"overrides?stream={stream_id}", override)


async def _use_level_five(writer: Writer, run: int) -> None:
    """Uses mended series, problem alarms and changed selectors, which came with level 5."""
    stream_id = f"mended-{run}"
    dated = [
        {"event_type": "measured", "data": {"celsius": celsius}, "occurred_at": f"2026-01-05T1{at}:00:00Z"}
        for at, celsius in enumerate((19, 85, 20, 21))
    ]
    await writer.append(stream_id, dated)
    field = {"valid": [-30, 60], "ignore": [["2026-01-05T11:30:00Z", "2026-01-05T12:30:00Z"]]}
    override = {"continues": f"rolled-up-{run}", "fields": {"celsius": field}}
    await writer.call("PATCH", f"overrides?stream={stream_id}", override)
    await writer.call("PUT", f"alarms/trouble-{run}", {"condition": {"kind": "problem"}, "for_ms": 10**13})
    await writer.call("PATCH", "subscriptions/pattern", {"selector": "measured"[: 4 + run] + "*"})


async def _use_level_six(writer: Writer, run: int) -> None:
    """Uses receipts, and roll-ups of times without a value, which came with level 6."""
    copied = {
        "stream_id": f"copied-{run}",
        "event_id": f"copy-{run}",
        "event_type": "measured",
        "data": run,
        "occurred_at": "2026-01-06T12:00:00Z",
    }
    assert await writer.copy([copied], {"Shoal-Progress": f"{run:016x}={run}:{10 * run}"})
    stream_id = f"blanks-{run}"
    dated = [
        {"event_type": "measured", "data": {"watts": watts}, "occurred_at": f"2026-01-07T12:{at}0:00Z"}
        for at, watts in enumerate((10, None, 40, "unavailable", 20, 30))
    ]
    await writer.append(stream_id, dated)
    policy = {"pattern": stream_id, "max_count": 1_000, "roll_up_ms": 3_600_000}
    await writer.call("PUT", f"retention/blanks-{run}", policy)
    removal = {"before_version": 5, "require_snapshot": False, "force": True}
    await writer.call("POST", f"streams/{stream_id}/scavenge", removal)


async def _use_level_seven(writer: Writer, run: int) -> None:
    """Exempts an alarm from the default targets. The targets themselves are recorded with the other secrets."""
    condition = {"kind": "value", "field": "celsius", "stream": f"imported-{run}", "below": -90}
    await writer.call("PUT", f"alarms/cold-{run}", {"condition": condition, "notify": ["none"]})


async def _use_level_eight(writer: Writer, run: int) -> None:
    """Uses reminders and mutes. A stream template with a field is recorded with the input."""
    stream_id = f"imported-{run}"
    condition = {"kind": "value", "field": "celsius", "stream": stream_id, "above": 95}
    await writer.call("PUT", f"alarms/muted-{run}", {"condition": condition, "remind_ms": 3_600_000})
    for subject in (None, stream_id):
        await writer.call("PUT", f"alarms/muted-{run}/mute", {"for_ms": 7_200_000, "subject": subject})


async def _append_every_kind(writer: Writer) -> None:
    for number in range(3):
        await writer.append(f"sensor-{number}", readings(number * 10, 6))
    text, image = b64encode("grün".encode()).decode(), b64encode(bytes(range(64))).decode()
    await writer.append(
        "kinds",
        [
            {"event_type": "bytes", "data_base64": image, "data_content_type": "image/png"},
            {"event_type": "text", "data_base64": text, "data_content_type": "text/plain; charset=utf-8"},
            {"event_type": "numbers", "data": [2**62, -1, 0.1, 1e300, True, None, "\u0001 \U0001f41f"]},
        ],
    )
    await writer.append("kinds", cbor2.dumps([{"event_type": "cbor", "data": {"raw": b"\x00\xff", "n": 1}}]))
    await writer.append(ODD_NAME, [{"event_type": "said ☃", "data": "hello"}])
    for stream_id in ("deleted", "deleted-for-ever", "begun-anew"):
        await writer.append(stream_id, readings(0, 2))
    await writer.call("DELETE", "streams/begun-anew", FORCE, status=204)
    await writer.append("begun-anew", readings(50, 2))


async def _define_subscriptions(writer: Writer) -> None:
    definitions: dict[str, Any] = {
        "all": {"type": "all", "max_retries": 3, "ack_timeout_ms": 60_000, "backoff_ms": [60_000]},
        "begun-again": {"type": "all", "start_from": "end", "ack_durability": "lazy"},
        "one-stream": {"type": "stream", "selector": "sensor-1", "ordered": True},
        "one-type": {"type": "event_type", "selector": "calibrated", "strategy": "round_robin"},
        "passing": {"type": "all", "start_from": 7},
        "pattern": {"type": "event_pattern", "selector": "meas*"},
        "payload": {"type": "event_payload", "selector": {"celsius": {"$gt": 21}}, "strategy": "by_stream"},
        "tagged": {"type": "tags", "selector": {"all": ["room:1", "indoors"]}, "max_in_flight": 7},
    }
    for name, definition in definitions.items():
        # The later steps settle events behind a parked one.
        await writer.call("PUT", f"subscriptions/{name}", {"ordered": False} | definition, 201)


async def _change_everything(writer: Writer, run: int) -> None:
    """Runs many kinds of write: appends, snapshot changes, and acks and nacks of delivered events."""
    start = 100 * run
    writes = [
        {"stream_id": "sensor-0", "expected_version": -4, "events": readings(start, 2)},
        {"stream_id": f"made-{run}", "expected_version": -1, "events": readings(start + 2, 1)},
    ]
    condition = {"query": {"items": [{"types": ["calibrated"], "tags": ["nowhere"]}]}, "after": 3}
    await writer.call("POST", "append", {"writes": writes, "condition": condition}, 201)
    writes = [{"stream_id": "refused", "events": readings(start + 3, 1)}]
    condition = {"query": {"items": [{"types": ["calibrated"]}]}}
    await writer.call("POST", "append", {"writes": writes, "condition": condition}, 409)
    await writer.append("sensor-1", {"expected_version": 77, "events": readings(start, 1)}, 409)
    for version in (run, run + 1, run + 2):
        snapshot = {"data": {"sum": version}, "metadata": {"by": "release"}}
        await writer.call("PUT", f"streams/sensor-2/snapshots/{version}", snapshot, 204)
    await writer.call("DELETE", f"streams/sensor-2/snapshots/{run}", status=204)
    await writer.call("PATCH", "subscriptions/tagged", {"max_retries": run})
    for name in ("all", "one-type", "payload", "tagged"):
        unsettled, parked, acked = await writer.pull(name, 3)
        await writer.settle(name, "nack", leases=[parked], action="park", reason=f"in life {run}")
        await writer.settle(name, "ack", leases=[acked])
        if run == 1:  # In run 2 this event stays unsettled, while the two events after it are settled.
            await writer.settle(name, "ack", leases=[unsettled])
    (tried,) = await writer.pull("all", 1)
    await writer.settle("all", "nack", leases=[tried], action="retry", reason="tried in vain")
