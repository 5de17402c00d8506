"""Follows a store into the ledger with one of the supported drivers, until SIGTERM closes the store.

    python -m tests.support.processes.projection_worker DRIVER PLACE NODE_URL blocking|async [DIES_AFTER]

PLACE is a SQLite file or a PostgreSQL URL. With DIES_AFTER, the worker kills itself in that call of `apply`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from contextlib import contextmanager, suppress
from itertools import count
from types import SimpleNamespace
from urllib.parse import urlsplit

import shoal.sync
from shoal.projections import sqlite
from tests.support import ledger


def with_sqlite3(place):
    return {"transaction": sqlite(place)}


def with_psycopg(place):
    import psycopg

    return {"transaction": lambda: psycopg.connect(place)}


def with_pool(place):
    from psycopg.rows import dict_row
    from psycopg_pool import ConnectionPool

    settings = {"row_factory": dict_row, "options": "-c default_transaction_isolation=serializable"}
    return {"transaction": ConnectionPool(place, min_size=1, kwargs=settings, open=True).connection}


def with_sqlalchemy(place):
    from sqlalchemy import create_engine, text
    from sqlalchemy.orm import sessionmaker

    url = place.replace("postgresql:", "postgresql+psycopg:") if "://" in place else f"sqlite:///{place}"
    sessions = sessionmaker(create_engine(url))
    return {"transaction": sessions.begin, "execute": lambda session, sql: session.execute(text(sql))}


def with_django(place):
    import django
    from django.conf import settings
    from django.db import connection
    from django.db.transaction import atomic

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": place}
    if (url := urlsplit(place)).scheme:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.path[1:], "HOST": url.hostname}
        database |= {"PORT": url.port, "USER": url.username, "PASSWORD": url.password}
    settings.configure(DATABASES={"default": database})
    django.setup()

    @contextmanager
    def transaction():
        with atomic(durable=True), connection.cursor() as cursor:
            yield cursor

    return {"transaction": transaction}


# These tags have the signs that drivers take for placeholders or quotes.
TAGS = ("it's", "100%", ":name", "?", "a\\b", "é")


def main(driver, place, url, kind, dies_after="0"):
    logging.basicConfig(level=logging.WARNING)
    arguments = globals()[f"with_{driver}"](place)
    calls = count(1)

    def plain(database):
        return SimpleNamespace(execute=lambda sql: projection.execute(database, sql))

    def apply(database, event):
        ledger.apply(plain(database), event)
        if next(calls) == int(dies_after):
            os.kill(os.getpid(), signal.SIGKILL)

    selection = shoal.EventFilter(
        stream_pattern="account-*",
        query=shoal.Query((shoal.QueryItem(("booked",)), shoal.QueryItem(tags=TAGS))),
    )
    projection = ledger.ledger(
        selection=selection, reset=lambda database: ledger.reset(plain(database)), apply=apply, **arguments
    )

    async def follow():
        async with shoal.connect(url) as store:
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
            with suppress(asyncio.CancelledError):
                print(await store.project(projection), flush=True)  # noqa: T201 - the test waits for this
                await store.follow(projection)

    if kind == "async":
        asyncio.run(follow())
        return
    with shoal.sync.connect(url) as store:
        signal.signal(signal.SIGTERM, lambda *_: store.close())
        print(store.project(projection), flush=True)  # noqa: T201 - the test waits for this
        store.follow(projection)


if __name__ == "__main__":
    main(*sys.argv[1:])
