"""A program that uses `store.decide`, and whose state survives only in the snapshot that this call has saved.

    python -m tests.support.released.decisions fill URL STREAM    stores the events and the snapshot
    python -m tests.support.released.decisions show URL STREAM    only reads them

Both print JSON, using the release that this Python imports. Recorded snapshots name the classes below and their fields,
so add a class instead of changing one.
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from itertools import cycle
from typing import Any

import shoal.sync
from shoal import NewEvent
from shoal.types import Event

STREAM = "till"
SALES = (100, 100, 2, 3)
"""The number of events of each command. The third finds that a snapshot is due."""
COVERED = 200
"""The number of events that the snapshot covers."""
OPENED = datetime(2026, 1, 1, 8, tzinfo=UTC)


@dataclass
class Article:
    sold: int = 0
    last_sold: datetime | None = None


@dataclass
class Till:
    """A state with nested fields, and with types that JSON lacks."""

    total: Decimal = Decimal(0)
    articles: dict[str, Article] = field(default_factory=dict)
    snapshot_revision = 3

    def apply(self, event: Event) -> None:
        self.total += Decimal(event.data["cents"]) / 100
        article = self.articles.setdefault(event.data["article"], Article())
        article.sold += 1
        article.last_sold = OPENED + timedelta(minutes=event.version)


def _sell(store: Any, stream_id: str, number: int) -> Any:
    # The ids that are derived from a command's id do not compress, so the events that will be removed have their own.
    is_named = sum(SALES[:number]) >= COVERED
    sales = [
        NewEvent(
            "sold", {"article": name, "cents": 101 + number}, event_id=None if is_named else f"{number}-{n}"
        )
        for n, name in zip(range(SALES[number]), cycle(("tea", "käse")))
    ]
    return store.decide(stream_id, Till, lambda _: sales, command_id=f"sale-{number}" if is_named else None)


def fill(url: str, stream_id: str) -> dict[str, Any]:
    """Carries out the commands, removes the events that the snapshot covers, and returns what `show` does. Blocks."""
    with shoal.sync.connect(url) as store:
        for number in range(len(SALES)):
            _sell(store, stream_id, number)
        store.streams.scavenge(stream_id, before_version=COVERED)
        assert store.streams.read(stream_id, count=1)[0].version == COVERED
    return show(url, stream_id)


def show(url: str, stream_id: str) -> dict[str, Any]:
    """Returns the state, and the result of repeating the last command, which stores nothing. Blocks."""
    with shoal.sync.connect(url) as store:
        again = _sell(store, stream_id, len(SALES) - 1)
        assert again.duplicate
        return {"state": repr(store.load(stream_id, Till)), "repeated": [again.first_version, again.version]}


if __name__ == "__main__":
    print(json.dumps({"fill": fill, "show": show}[sys.argv[1]](*sys.argv[2:])))  # noqa: T201 - the caller reads this output
