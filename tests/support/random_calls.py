"""Random calls of every part of a store, valid and invalid, and their outcomes in a form that can be compared."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import IntEnum, StrEnum
from functools import reduce
from inspect import signature
from math import isclose
from random import Random
from typing import Any, NamedTuple

import msgspec

from shoal.base.tagged import Overwrite, Sum
from shoal.errors import InvalidRequest, RemovedEventsWarning, ShoalError, SubscriptionWarning
from shoal.store import api
from shoal.types import (
    MAX_VERSION,
    Appended,
    CaughtUp,
    Condition,
    Event,
    EventFilter,
    EventsPage,
    NewEvent,
    Query,
    QueryItem,
    Snapshot,
    StreamWrite,
)

Name = StrEnum("Name", ["a", "t", "x", "sub", "e1", "backward", "local", "stream", "park", "right", "all"])
Number = IntEnum("Number", ["one", "two"])

PARTS = {
    "streams": api.Streams,
    "snapshots": api.Snapshots,
    "subscriptions": api.Subscriptions,
    "retention": api.Retention,
    "causation": api.Causation,
}
_GAP_FIELDS = ("removed_through", "removals")
_SHARED = {"subscribe", "to_dot", "to_mermaid"}
"""Methods that send nothing themselves, and are the same code in every store."""
METHODS = {"aggregate": api.Store.aggregate, "series": api.Store.series} | {
    f"{part}.{name}": method
    for part, interface in PARTS.items()
    for name, method in vars(interface).items()
    if not name.startswith("_") and name not in _SHARED
}
_OFTEN = {"streams.append": 10, "subscriptions.create": 3, "subscriptions.pull": 4, "subscriptions.nack": 3}
_OFTEN |= {
    "streams.read_events": 5,
    "aggregate": 4,
    "series": 4,
    "streams.delete": 0.4,
    "subscriptions.unsubscribe": 0.4,
}

_TOO_LONG = "n" * 20_000
ODD = (
    *(
        None,
        True,
        False,
        0,
        1,
        -1,
        -3,
        1.0,
        1.5,
        MAX_VERSION,
        MAX_VERSION + 1,
        10**30,
        b"a",
        [],
        ["a"],
        [7],
        {},
    ),
    *("", " ", "1", "a", ".", "..", "$a", "a\0", "a\n", "\ud800", "é" * 300, _TOO_LONG, "backwards", "false"),
)
"""Values that replace an argument. Most are invalid for most parameters."""
_STREAMS = ("a", "a", "a", "b", "b", "a/b c", "ü%2F?#+", "latest", Name.a)
_TYPES, _TAGS = ("t", "u", "v,w", " t", Name.t), ("x", "y", "k,l", "x ", Name.x)
_PATTERNS = ("*", "a*", "?", "b", "$*", Name.a)
_TIMES = ("2020-01-01T00:00:00Z", datetime(2021, 1, 1, tzinfo=UTC), 1_650_000_000_000_000)
_DATA = (
    *({"n": Sum(1)}, {"n": Sum(0.1)}, {"n": Sum(Decimal("0.10000000000000000001"))}, {"n": Overwrite(b"\1")}),
    *(
        {"raw": b"\0\xff", "in": [{"side": b""}]},
        {"raw": "AP8=", "big": 2**70},
        b"\xff",
        [1],
        None,
        "text",
        {},
    ),
    {"raw": b"", "exact": Decimal("1.00000000000000000001")},
)
_SELECTORS = {
    "all": (None,),
    "stream": _STREAMS,
    "event_type": (*_TYPES, ["t", "u"], (Name.t,)),
    "event_pattern": _PATTERNS,
    "event_payload": ({"raw": "AP8="}, {"big": 2**70}, {"n": Decimal("0.10")}, {"raw": b""}, {"n": Name.a}),
    "tags": (["x"], ("x", Name.x), {"all": [Name.x, "y"]}),
}
_VARYING = frozenset(
    {"created_us", "epoch_us", "lease", "leases", "actual_history", "age_counts", "waiting", "notes"}
)
"""The fields that depend on the clock, on chance, or on how far a store has read ahead."""
_RETURN_CHECKPOINTS = frozenset(
    f"subscriptions.{each}" for each in ("ack", "ack_leases", "ack_through", "ack_events", "nack", "extend")
)


class Lease(NamedTuple):
    """Stands for the lease that a store has given out last but `age`."""

    age: int


class Call(NamedTuple):
    """A call of `method`, which is a key of METHODS."""

    method: str
    args: tuple[Any, ...]
    named: dict[str, Any]


class Calls:
    """Draws calls from the signatures of the interface, so that a new parameter fails until it has values here."""

    def __init__(self, seed: int) -> None:
        self._random = Random(seed)
        self._events = 0

    def draw(self) -> Call:
        """Return a call in which at most one argument is odd."""
        random = self._random
        (method,) = random.choices([*METHODS], [_OFTEN.get(name, 1) for name in METHODS])
        args, named = [], {}
        for name, parameter in [*signature(METHODS[method]).parameters.items()][1:]:
            if parameter.kind is parameter.VAR_POSITIONAL:
                args += [*self._some(("stream", Name.all), 0, 1), self._value(method, "name")]
            elif parameter.kind is parameter.VAR_KEYWORD:
                named |= self._options()
            elif parameter.default is parameter.empty or name == "timeout_ms" or random.random() < 0.35:
                named[name] = self._value(method, name)
        if method == "subscriptions.create":
            # No event may be delivered again by a timer, which would fire at another call in each store.
            named |= {"backoff_ms": [3_600_000], "ack_timeout_ms": 3_600_000, "consumer_timeout_ms": 600_000}
            named["selector"] = self._pick(*_SELECTORS[named["type"]])
        if named and random.random() < 0.3:
            name = random.choice([*named])
            named[name] = self._odd(method, name)
        elif args and random.random() < 0.3:
            args[random.randrange(len(args))] = random.choice(ODD)
        return Call(method, tuple(args), named)

    def _odd(self, method: str, name: str) -> Any:
        value = self._pick(*ODD)
        if name == "correlation_id" and value is _TOO_LONG:
            return ""  # A remote store refuses what does not fit into a URL.
        if name == "ordered":
            return self._pick(None, "false", 1)
        if name.endswith("_ms") or (method == "retention.set" and name.startswith("max")):
            return self._pick(
                -1, 1.5, "1", True, [], 10**30
            )  # A valid value would let a timer change the store.
        return value

    def _pick(self, *values: Any) -> Any:
        return self._random.choice(values)

    def _rarely_odd(self, value: Any) -> Any:
        return self._pick(*ODD) if self._random.random() < 0.02 else value

    def _some(self, values: tuple[Any, ...], least: int = 0, most: int = 2) -> list[Any]:
        return self._random.sample(values, self._random.randint(least, most))

    def _value(self, method: str, name: str) -> Any:
        special: dict[str, Callable[[], Any]] = {
            "retention.name": lambda: self._pick("p", "a*", Name.a),
            "streams.list_page.after": lambda: self._pick(*_STREAMS),
            "streams.list_streams.after": lambda: self._pick(*_STREAMS),
            "streams.scavenge_matching.start": lambda: self._pick(*_STREAMS),
            "streams.version_at.at": lambda: self._pick(*_TIMES),
            "streams.tail.after": lambda: self._pick(0, 2, Number.one),
            "subscriptions.events": lambda: [(self._pick(*_STREAMS), self._pick(0, 1, Number.two))],
            "events": self._new_events,
            "writes": self._writes,
            "condition": lambda: Condition(self._query(), self._rarely_odd(self._pick(0, 3, Number.one))),
            "query": self._query,
            "selection": self._filter,
            "types": lambda: self._some(_TYPES, 1),
            "tags": lambda: self._some(_TAGS, 1),
            "leases": lambda: self._some((Lease(0), Lease(1), Lease(2)), 1),
            "options": self._options,
        }
        for key in (f"{method}.{name}", f"{method.partition('.')[0]}.{name}", name):
            if key in special:
                return special[key]()
        return self._pick(
            *{each: values for names, values in _VALUES.items() for each in names.split()}[name]
        )

    def _options(self) -> dict[str, Any]:
        # What an ordered subscription delivers next depends on where a batch ends, which varies from run to run.
        options = (("max_retries", 0), ("ordered", False), ("max_in_flight", Number.two), ("pool_size", 2))
        return dict(self._some(options, 0, 1))

    def _new_events(self) -> list[Any]:
        return [self._rarely_odd(self._event()) for _ in range(self._pick(0, 1, 1, 2, 3))]

    def _event(self) -> NewEvent:
        self._events += 1
        event_id = self._pick(*[f"e{self._events}"] * 9, Name.e1)
        cause = {
            "causation_id": f"e{self._random.randint(1, 6)}",
            "correlation_id": self._pick("c", ".", "c/ü"),
        }
        fields = (
            *(self._pick(*_TYPES), self._pick(*_DATA), self._pick(None, {}, cause, cause, {"raw": b"\1"})),
            self._some(_TAGS),
        )
        # Ids and times are always given, because the ones that a store chooses differ.
        return NewEvent(*map(self._rarely_odd, fields), event_id, occurred_at=self._pick(*_TIMES))

    def _writes(self) -> list[StreamWrite]:
        return [
            StreamWrite(
                self._rarely_odd(stream), self._rarely_odd(self._pick(-2, -2, Number.one)), self._new_events()
            )
            for stream in self._some(_STREAMS, 1)
        ]

    def _query(self) -> Query:
        items = [(self._some(_TYPES), self._some(_TAGS, 0, 1)) for _ in range(self._pick(1, 2))]
        return Query([QueryItem(*map(self._rarely_odd, item)) for item in items])

    def _filter(self) -> EventFilter:
        fields = {
            "types": self._some(_TYPES),
            "tags": self._some(_TAGS),
            "tags_match": self._pick("any", Name.all),
            "stream_pattern": self._pick(*_PATTERNS),
            "system": True,
            "query": self._query(),
            "since": self._pick(*_TIMES),
            "until": self._pick(*_TIMES),
        }
        return EventFilter(**{name: self._rarely_odd(fields[name]) for name in self._some((*fields,), 0, 4)})


_VALUES = {
    "stream_id stream": _STREAMS,
    "field": ("n", "n", "/big", "in.0.side", Name.a),
    "every": ("1d", "2w", "1mo", "1m", timedelta(hours=6), timedelta(seconds=1)),
    "zone": ("Europe/Berlin", "Asia/Kolkata", "Nowhere", UTC),
    "offset": ("6h", "-45m", "40d", timedelta(hours=-2), timedelta(seconds=1)),
    "expected_version": (-2, -2, -2, -2, -1, -4, 0, Number.one),
    "version start at after before_version event_number position reuse_ids": (0, 1, 2, 5, 40, Number.one),
    "count limit keep_versions": (1, 2, 3, 100, 20_000, Number.two),
    "direction": ("forward", "backward", Name.backward),
    "since until before": _TIMES,
    "consistency": ("leader", "linearizable", Name.local),
    "skip_known system force dry_run finalize exact increase time_mean roll_ups": (True, False),
    "busy_streams": ([], ["a"], "a", [1]),
    "hard": (False, False, False, True),
    "require_snapshot": (False, False, True),
    "match": ("any", Name.all),
    "history archive selector": (None,),
    "event_id": ("e1", "e2", "e3", "e5", "e8", Name.e1),
    "correlation_id": ("c", "c/ü"),
    "prefix": ("", "a", "$", Name.a),
    "pattern": _PATTERNS,
    "data": _DATA,
    "metadata": ({}, {"by": "me"}, {"raw": b"\1"}),
    "fold": ("left", Name.right),
    "type": ("all", "all", Name.stream, *_SELECTORS),
    "name": ("sub", "sub", Name.sub, "s/ü"),
    "any_selector allow_removed allow_sample": (True, False),
    "accept_removals": (0, 1, 3),
    "consumer": ("default", Name.a),
    "start_from to": ("beginning", "end", 0, Number.one),
    "wait_ms timeout_ms": (0,),
    "action": ("retry", "skip", Name.park, "park"),
    "delay_ms": (0, 3_600_000),
    "reason": ("broken", Name.a),
    # The policies remove nothing, because a timer decides when they do.
    "max_age_ms max_count max_bytes": (10**12,),
    "roll_up_ms": (0, 3_600_000, 7),
}


class Caller:
    """Makes calls on one store."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._leases: list[str] = []
        self._delivered = {0}

    async def outcome(self, call: Call) -> Any:
        """Return the comparable form of the call's result, ShoalError or warning. Any other exception is raised."""
        named = dict(call.named)
        if isinstance(leases := named.get("leases"), list):
            named["leases"] = [self._lease(each) for each in leases]
        try:
            started = reduce(getattr, call.method.split("."), self._store)(*call.args, **named)
            async with asyncio.timeout(30):
                result = await (_stored(started) if call.method == "streams.tail" else started)
        except ShoalError as error:
            return comparable(error)
        except (RemovedEventsWarning, SubscriptionWarning) as warning:
            # Warnings are errors in the tests. Every store must give the same.
            return str(warning)
        if call.method == "subscriptions.pull":
            # A batch may end early, depending on what the store has in memory, so pull until it is full.
            count, more = named.get("count", 100), result
            while more and not call.args and len(result) < count:
                more = await self._store.subscriptions.pull(**named | {"count": count - len(result)})
                result = result + more
            self._leases[:0] = [event.lease for event in result]
            self._delivered.update(event.position for event in result)
        if call.method in _RETURN_CHECKPOINTS:
            result = self._last_covered(result)
        result = self._without_read_ahead(result)
        if isinstance(result, EventsPage) and not call.args:
            result = await self._filled(result, call)
        return comparable(result)

    def _last_covered(self, checkpoint: int) -> int:
        """Return the last delivered position up to `checkpoint`, which may also pass events that do not match."""
        return max(each for each in self._delivered if each <= checkpoint)

    def _without_read_ahead(self, result: Any) -> Any:
        if isinstance(result, msgspec.Struct) and "checkpoint" in result.__struct_fields__:
            return msgspec.structs.replace(result, checkpoint=self._last_covered(result.checkpoint))
        return [self._without_read_ahead(each) for each in result] if isinstance(result, list) else result

    async def _filled(self, page: EventsPage, call: Call) -> EventsPage:
        """Follow `next`, because a page ends early at deleted events until the database has their delete."""
        read, count = reduce(getattr, call.method.split("."), self._store), call.named.get("count", 100)
        while count is not None and len(page.events) < count and page.next:
            more = await read(**call.named | {"after": page.next, "count": count - len(page.events)})
            if more.next == page.next:
                break
            gap = {name: getattr(more if more.removed_through else page, name) for name in _GAP_FIELDS}
            page = msgspec.structs.replace(more, events=[*page.events, *more.events], **gap)
        return page

    def _lease(self, given: Any) -> Any:
        if not isinstance(given, Lease):
            return given
        return self._leases[given.age] if given.age < len(self._leases) else "unknown"


async def _stored(tail: Any) -> list[Any]:
    """Return what a tail yields until it has caught up."""
    found: list[Any] = []
    async with aclosing(tail):
        while not (found and isinstance(found[-1], CaughtUp)):
            found.append(await anext(tail))
    return found


class _Sum(float):
    """A number whose last bits depend on the order in which a store adds the values."""

    __hash__ = None

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Sum) and isclose(self, other, rel_tol=1e-12)


def comparable(value: Any) -> Any:
    """Return a result or an error as plain values that keep their types, without what the clock or chance decides."""
    fields: Any
    if isinstance(value, ShoalError):
        # A refusal names an argument as the caller's protocol does, so only its class is compared.
        fields = {} if isinstance(value, InvalidRequest) else {"outcome": value.outcome, **value.facts}
        fields = {name: each for name, each in fields.items() if name not in _VARYING}
    elif isinstance(value, Event) and value.stream_id.startswith("$"):
        fields = {"position": value.position, "event_type": value.event_type}
    elif isinstance(value, msgspec.Struct):
        names = [
            name for name in value.__struct_fields__ if name not in _VARYING and not name.endswith("_raw")
        ]
        names += ["data", "metadata"] if isinstance(value, (Event, Snapshot)) else []
        names += ["event_id", "tags", "clock_time"] if isinstance(value, Event) else []
        fields = {name: getattr(value, name) for name in names}
        fields |= {
            name: _Sum(fields[name])
            for name in ("mean", "increase", "time_mean")
            if isinstance(fields.get(name), float)
        }
    elif isinstance(value, Appended):
        fields = {"version": int(value), **vars(value)}
    elif isinstance(value, dict):
        fields = value
    elif isinstance(value, (list, tuple)):
        return [comparable(each) for each in value]
    else:
        return value if isinstance(value, _Sum) else f"{type(value).__name__} {value!r}"
    return {"": type(value).__name__} | {name: comparable(each) for name, each in fields.items()}
