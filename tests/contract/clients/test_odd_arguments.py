"""An argument of the wrong type is refused with InvalidRequest, and changes nothing."""

from __future__ import annotations

from shoal.errors import InvalidRequest
from shoal.types import ANY_VERSION, EventFilter, NewEvent

CALLS = {
    "delete a snapshot": lambda store: store.snapshots.delete_at("a", None),
    "load a snapshot": lambda store: store.snapshots.load_at("a", None),
    "tail a stream": lambda store: anext(store.streams.tail(EventFilter(), 0, 7)),
    "tail after": lambda store: anext(store.streams.tail(EventFilter(), "0")),
    "find an event": lambda store: store.streams.find_event(7),
    "find in a stream": lambda store: store.streams.find_event("id", 7),
    "list streams": lambda store: store.streams.list_page(7),
    "direction": lambda store: store.streams.read_page("a", direction=None),
    "consistency": lambda store: store.streams.read_page("a", consistency=True),
    "scavenge": lambda store: store.streams.scavenge("a", keep_versions=1, limit="1"),
    "hard delete": lambda store: store.streams.delete("a", hard="false"),
    "unsubscribe": lambda store: store.subscriptions.unsubscribe(None, "sub"),
}


async def test_an_argument_of_the_wrong_type_is_refused_and_changes_nothing(store):
    await store.streams.append("a", ANY_VERSION, [NewEvent("t", {})])
    await store.snapshots.save("a", 0, {})
    await store.subscriptions.create("all", None, "sub")
    outcomes = {}
    for name, call in CALLS.items():
        try:
            outcomes[name] = await call(store)
        except Exception as error:  # noqa: BLE001 - the assertion shows every wrong outcome at once
            outcomes[name] = type(error)
    assert outcomes == dict.fromkeys(CALLS, InvalidRequest)
    assert await store.snapshots.exists_at("a", 0)
    assert await store.subscriptions.exists("sub")
