"""Keeps the ledger's table with the release that this Python imports, and puts `MARK` into each row that it writes.

    python -m tests.support.released.ledger_program project|follow URL PLACE [REVISION]
    python -m tests.support.released.ledger_program list URL

PLACE is a SQLite file or a PostgreSQL URL. The program prints its log, and then `done`, the name of its error, or the
names of the store's subscriptions.
"""

from __future__ import annotations

import logging
import sys
from functools import partial
from typing import Any

import shoal.sync
from shoal.errors import ShoalError
from shoal.projections import Projection, sqlite

MARK = -1


def transaction_of(place: str) -> Any:
    if "://" not in place:
        return sqlite(place)
    import psycopg

    return partial(psycopg.connect, place)


def _reset(database: Any) -> None:
    database.execute("DROP TABLE IF EXISTS seen")
    database.execute("CREATE TABLE seen (turn BIGINT, position BIGINT, cents BIGINT)")


def _apply(database: Any, event: shoal.Event) -> None:
    database.execute(
        f"INSERT INTO seen SELECT coalesce(max(turn), 0) + 1, {event.position}, {MARK} FROM seen"
    )


def _run(call: str, url: str, place: str = "", revision: str = "1") -> str:
    with shoal.sync.connect(url) as store:
        if call == "list":
            return " ".join(each.name for each in store.subscriptions.list())
        projection = Projection(
            "ledger",
            shoal.EventFilter(stream_pattern="account-*"),
            transaction=transaction_of(place),
            reset=_reset,
            apply=_apply,
            revision=int(revision),
        )
        try:
            getattr(store, call)(projection)
        except ShoalError as error:
            return type(error).__name__
        return "done"


if __name__ == "__main__":
    logging.basicConfig(stream=sys.stdout)
    print(_run(*sys.argv[1:]))  # noqa: T201 - the caller reads this output
