"""`shoal.projections.sqlite` under threads, other processes and forks."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from shoal.projections import sqlite

FORKING = """
import os, sqlite3, sys
from shoal.projections import sqlite

transaction = sqlite(sys.argv[1])

def add(value):
    with transaction() as database:
        database.execute("CREATE TABLE IF NOT EXISTS t (value)")
        database.execute("INSERT INTO t VALUES (?)", (value,))

add(1)
(ready, tell_ready), (gone, _alive) = os.pipe(), os.pipe()
if os.fork():
    add(2)
    os.write(tell_ready, b"x")
    sys.stdin.readline()
    sys.exit()
os.close(_alive)
os.read(ready, 1)
add(3)
print("connected", flush=True)
os.read(gone, 1)
add(4)
os._exit(0)
"""
PATCHED_AFTER_THE_FORK = """
import os, sys
from shoal.projections import sqlite

transaction = sqlite(sys.argv[1])
with transaction() as database:
    database.execute("CREATE TABLE t (value)")
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
import gevent.monkey
gevent.monkey.patch_all(ssl=False)

def add(value):
    with transaction() as database:
        gevent.sleep(0)
        database.execute("INSERT INTO t VALUES (?)", (value,))

gevent.joinall([gevent.spawn(add, value) for value in range(3)], raise_error=True)
"""


def values(transaction):
    with transaction() as database:
        return [value for (value,) in database.execute("SELECT value FROM t ORDER BY value")]


def test_a_forked_child_keeps_its_writes_when_its_parent_ends(tmp_path):
    command = [sys.executable, "-c", FORKING, tmp_path / "t.db"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout.readline() == "connected\n"
        parent.communicate("\n")
    assert values(sqlite(tmp_path / "t.db")) == [1, 2, 3, 4]


@pytest.mark.slow
def test_the_greenlets_of_a_preloaded_worker_take_turns(tmp_path):
    subprocess.run([sys.executable, "-c", PATCHED_AFTER_THE_FORK, tmp_path / "t.db"], check=True)
    assert values(sqlite(tmp_path / "t.db")) == [0, 1, 2]


def test_two_queries_of_a_transaction_see_the_same_tables(tmp_path):
    reader, writer = sqlite(tmp_path / "t.db"), sqlite(tmp_path / "t.db")
    with writer() as database:
        database.execute("CREATE TABLE t (value)")
    with reader() as reading:
        before = reading.execute("SELECT * FROM t").fetchall()
        with writer() as database:
            database.execute("INSERT INTO t VALUES (1)")
        assert reading.execute("SELECT * FROM t").fetchall() == before
    assert values(reader) == [1]


def test_many_may_open_a_new_file_at_once(tmp_path):
    def mode(path):
        barrier.wait()
        with sqlite(path)() as database:
            return database.execute("PRAGMA journal_mode").fetchone()

    barrier = Barrier(4)
    with ThreadPoolExecutor(4) as threads:
        for number in range(30):
            assert {*threads.map(mode, [tmp_path / f"{number}.db"] * 4)} == {("wal",)}


def test_a_transaction_within_another_is_refused_and_leaves_that_open():
    transaction = sqlite(":memory:")
    with transaction() as database:
        database.execute("CREATE TABLE t AS SELECT 1 AS value")
        with pytest.raises(sqlite3.ProgrammingError, match="already in a transaction"):
            values(transaction)
    assert values(transaction) == [1]


def test_a_missing_directory_is_named_and_may_be_made_afterwards(tmp_path):
    transaction = sqlite(tmp_path / "missing/t.db")
    with pytest.raises(sqlite3.OperationalError, match=r"missing/t\.db"):
        values(transaction)
    (tmp_path / "missing").mkdir()
    with transaction() as database:
        assert database.execute("SELECT 1").fetchone() == (1,)
