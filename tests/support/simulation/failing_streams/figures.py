"""Compares what a node reports about a subscription with the ledger."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from shoal.errors import EventParked, Timeout
from shoal.store.api import Subscriptions
from tests.support.simulation.failing_streams.ledger import Entry, Ledger
from tests.support.simulation.failing_streams.plan import LAZY_MS, NAME


async def check_parked(subscriptions: Subscriptions, ledger: Ledger) -> None:
    """Note which events are parked. Each needs a request, a last retry, or a parked event ahead of it."""
    listed = await subscriptions.parked(NAME, count=None)
    if replays := [ledger.entries[each.position] for each in listed if each.replaying]:
        ledger.report("parked", f"{replays[0]} is listed although the node will deliver it")
    parked = {each.position for each in listed if not each.replaying}
    for entry in ledger.entries.values():
        entry.is_parked = entry.position in parked
        if entry.is_parked:
            entry.start_afresh()
            if entry.state == "done":
                ledger.report("parked", f"{entry} is parked although it was finished")
    for head in ledger.parked_heads():
        if not head.may_be_parked and head.most_failures <= ledger.plan.options.max_retries:
            ledger.report("parked", f"{head} is parked although it has retries left, and nothing blocks it")


async def check_lag(subscriptions: Subscriptions, ledger: Ledger) -> None:
    """While no consumer works, the lag is the number of unprocessed events that are not parked."""
    await check_parked(subscriptions, ledger)
    entries = ledger.entries.values()
    for entry in (each for each in entries if each.state == "unsure"):
        with suppress(Timeout, EventParked):  # The event then stays unsure.
            await subscriptions.wait_for(NAME, entry.position, 0, stream_id=entry.stream)
            entry.state = "done"
    due = sum(each.is_due for each in entries)
    unsure = sum(each.state == "unsure" and not each.is_parked for each in entries)
    parked = sum(each.is_parked for each in entries)
    stats = await subscriptions.stats(NAME)
    ledger.note("exact lag" if not unsure else "rough lag", stats)
    details = f"{due} to {due + unsure} events are due and {parked} are parked, but there is {stats}"
    if stats.lag + stats.parked < due + parked:
        ledger.report("lost", details)
    elif not due <= stats.lag <= due + unsure or stats.parked != parked:
        ledger.report("lag", details)


async def check_failing(subscriptions: Subscriptions, ledger: Ledger) -> list[Entry]:
    """Return the events that are listed as failing, which must be those that have failed twice and are retried."""
    listed: list[Entry] = []
    # Small pages show whether the list continues correctly.
    while page := await subscriptions.failing(NAME, after=listed[-1].position if listed else 0, count=7):
        for event in page:
            entry = ledger.entries[event.position]
            listed.append(entry)
            is_same = (event.stream_id, event.version) == (entry.stream, entry.version)
            if not is_same or not max(2, entry.least_failures) <= event.attempts <= entry.most_failures:
                failures = f"{entry.least_failures} to {entry.most_failures}"
                ledger.report("failing", f"{entry} has failed {failures} times, but is listed as {event}")
            if entry.state == "done" or entry.is_parked:
                ledger.report("failing", f"{entry} is listed although it is finished or parked")
    missing = [each for each in ledger.entries.values() if each.least_failures >= 2 and each not in listed]
    if any(each.is_due for each in missing):
        # If a crash was an event's last failure, the node may notice that only now, and park the event.
        await asyncio.sleep(2 * LAZY_MS / 1_000)
        await check_parked(subscriptions, ledger)
    for entry in (each for each in missing if each.is_due):
        ledger.report("failing", f"{entry} has failed {entry.least_failures} times, but is not listed")
    return listed
