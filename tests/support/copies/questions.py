"""The questions that programs put to a store. No question changes the answer to a later one."""

from __future__ import annotations

from collections.abc import Awaitable
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from shoal import ANY_VERSION, Condition, EventFilter, NewEvent, Query, QueryItem, Store, StreamWrite
from shoal.errors import ShoalError
from shoal.projections import Projection, sqlite
from tests.support.copies.past import FATES, Account, Past, redeemed

Answers = dict[tuple[str, str], Any]
"""The answer to each question about each subject."""

PROBE = NewEvent("probed", {})
TYPES = ("booked", "moved", "redeemed", "lent")


@dataclass(frozen=True)
class Refused:
    code: str


@dataclass
class Seen:
    ids: list[str] = field(default_factory=list)

    def apply(self, event):
        if event.event_type != PROBE.event_type:
            self.ids.append(event.event_id)


async def ask(store: Store, past: Past) -> Answers:
    answers: Answers = {}

    async def put(question: str, subject: str, call: Awaitable[Any], shown=lambda answer: answer) -> None:
        try:
            answers[question, subject] = shown(await call)
        except ShoalError as error:
            answers[question, subject] = Refused(error.code)

    kept = await store.streams.read_all(count=None, allow_removed=True)
    events = [each for each in kept if each.event_type != PROBE.event_type]
    answers["order", "all"] = [each.event_id for each in events]
    answers["appends", "all"] = [
        {each.event_id for each in append} for _, append in groupby(events, lambda each: each.epoch_us)
    ]
    for stream in past.streams:
        await put("version", stream, store.streams.get_version(stream))
        await put("load", stream, store.load(stream, Account))
        await put("aggregate", stream, store.aggregate(stream), lambda result: result.state)
    for pattern in ("*", "member-*", *(f"account-{kind}-*" for kind in FATES)):
        await put("projection", pattern, _project(store, EventFilter(stream_pattern=pattern)))
    for each in TYPES:
        await put("projection of type", each, _project(store, EventFilter((each,))))
        await put("query", each, store.load(Query((QueryItem((each,)),)), Seen), lambda seen: seen.ids)
    await put("query", "tool:drill", _decide(store, Query((QueryItem(tags=("tool:drill",)),))))
    for voucher in (*past.vouchers, "voucher:unused"):
        await put("query", voucher, _decide(store, redeemed(voucher)))
        writes = [StreamWrite("probes", ANY_VERSION, [PROBE])]
        append = store.streams.append_many(writes, Condition(redeemed(voucher)))
        await put("condition", voucher, append, lambda _: "accepted")
    for stream in past.erased:
        await put(
            "erased name", stream, store.streams.append(stream, ANY_VERSION, [PROBE]), lambda _: "accepted"
        )
    return answers


async def _project(store: Store, selection: EventFilter) -> list[str]:
    seen = Seen()
    hooks = {"reset": lambda _: seen.ids.clear(), "apply": lambda _, event: seen.apply(event)}
    await store.project(Projection("seen", selection, transaction=sqlite(":memory:"), **hooks))
    return seen.ids


async def _decide(store: Store, query: Query) -> list[str]:
    seen = []
    await store.decide("probes", Seen, lambda state: seen.extend(state.ids) or [], query=query)
    return seen
