"""The blocking interface of shoal: the same calls without `await`, for scripts and threads.

    import shoal.sync

    with shoal.sync.connect("http://127.0.0.1:4589") as store:
        version = store.streams.append("user-123", shoal.NO_STREAM, [shoal.NewEvent("user_created", {})])

Each store runs an event loop in its own thread, and any thread may call it. If Ctrl-C interrupts a write, the events
may be stored or not, as with any write whose response does not arrive.
"""

from shoal.sync.consumer import Consumer
from shoal.sync.store import Store, connect, open  # noqa: A004 - the name users expect
from shoal.sync.streams import Snapshots, Streams
from shoal.sync.subscriptions import Subscriptions
from shoal.sync.tail import Tail

__all__ = ["Consumer", "Snapshots", "Store", "Streams", "Subscriptions", "Tail", "connect", "open"]
