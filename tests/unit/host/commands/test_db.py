"""Tests `shoal db` on a minimal database: which inputs the command refuses, and how Ctrl-C ends it."""

from __future__ import annotations

import json
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from tests.support.fixtures.cli import run
from tests.support.waiting import eventually

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
TIMEOUT_S = 60


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    """A directory that looks like the data directory of a stopped node."""
    (tmp_path / "db" / "g1").mkdir(parents=True)
    (tmp_path / "db" / "CURRENT").write_text("g1")
    with closing(sqlite3.connect(tmp_path / "db" / "g1" / "main-1.db")) as connection:
        connection.execute("CREATE TABLE event (a)")
    return tmp_path


@pytest.mark.parametrize(
    "statement", ["attach '{}' as y", "vacuum into '{}'", "pragma query_only = off", "begin", "-- nothing"]
)
def test_a_statement_that_is_not_a_query_is_refused_and_creates_no_file(
    data_dir: Path, statement: str
) -> None:
    other = data_dir / "other.db"
    result = run("db", "query", statement.format(other), "--data-dir", str(data_dir))
    assert result.exit_code == 2
    assert result.stderr.splitlines()[-1].startswith("Error: ")
    assert not other.exists()


@pytest.mark.slow
async def test_ctrl_c_ends_an_endless_query(data_dir: Path) -> None:
    command = (sys.executable, "-m", "shoal_host.cli", "db", "query", ENDLESS, "--data-dir", str(data_dir))
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:  # noqa: ASYNC220 - the loop only polls
        try:
            child = psutil.Process(process.pid)
            await eventually(lambda: any(file.path.endswith(".db") for file in child.open_files()))
            opened_s = child.cpu_times().user
            await eventually(lambda: child.cpu_times().user > opened_s + 0.1)  # The query is running.
            process.send_signal(signal.SIGINT)
            out, err = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.kill()
    assert (process.returncode, out, err) == (130, b"", b"")


def test_columns_with_the_same_name_are_all_shown(data_dir: Path) -> None:
    query = ("db", "query", 'SELECT 1 AS id, 2 AS id, 3 AS "id:1"', "--data-dir", str(data_dir))
    assert run(*query).stdout.splitlines()[1] == "1\t2\t3"
    assert json.loads(run(*query, "--json").stdout) == {"rows": [{"id": 1, "id:2": 2, "id:1": 3}]}


@pytest.mark.parametrize(("count", "is_cut"), [(1, True), (2, False), (10**30, False)])
def test_a_result_that_is_cut_short_says_so(data_dir: Path, count: int, *, is_cut: bool) -> None:
    result = run("db", "query", "VALUES (1), (2)", "--count", str(count), "--data-dir", str(data_dir))
    assert len(result.stdout.splitlines()) == 1 + min(count, 2)
    assert ("there are more rows" in result.stderr) is is_cut
