"""examples/shop as its README runs it: alone, and under the lab's faults."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import shoal.sync
from tests.support.fixtures.cli import run
from tests.support.processes.owner import Owner
from tests.support.processes.shoald import clean_environ, running
from tests.support.waiting import at_least, eventually_sync

ROOT = Path(__file__).parents[2]
FAILING_CONSUMER = """
import shoal.sync
with shoal.sync.connect(timeout_ms=60_000) as store:
    store.streams.append("bills", -1, [shoal.NewEvent("due", {})] * 5)
    with store.subscriptions.subscribe("stream", "bills", "invoices", max_retries=0) as consumer:
        consumer.run(lambda event: event.data["cents"])
"""

pytestmark = pytest.mark.slow


def mailed(directory: Path) -> set[str]:
    return {each.stem for each in directory.glob("mails/*")}


def projected(directory: Path) -> tuple[int, set[str]]:
    """Return the projection's position, and the events that it has applied."""
    with closing(sqlite3.connect(directory / "orders.db")) as database:
        rows = database.execute("SELECT id, version FROM orders").fetchall()
        (position,) = database.execute("SELECT position FROM shoal_projections").fetchone()
    return position, {f"{name}@{at}" for name, version in rows for at in range(version + 1)}


def test_the_shop_continues_after_a_kill_and_closes_at_ctrl_c(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "examples.shop", "--data-dir", tmp_path, "--pause", "0.05"]
    for number, code in ((signal.SIGKILL, -9), (signal.SIGINT, 0)):
        wanted = len(mailed(tmp_path)) + 20
        with subprocess.Popen(command, cwd=ROOT, env=clean_environ()) as shop:
            try:
                eventually_sync(lambda: len(mailed(tmp_path)), at_least(wanted))
            finally:
                shop.send_signal(number)
        assert shop.returncode == code
    with shoal.sync.open(data_dir=tmp_path / "store") as store:
        events = store.streams.read_events(shoal.EventFilter(), 0, None).events
        sent = store.subscriptions.get("mails").checkpoint
    keys = [f"{event.stream_id}@{event.version}" for event in events]
    position, applied = projected(tmp_path)
    assert (position, applied) == (len(keys), {*keys})
    mails = [f"{event.stream_id}@{event.event_id}" for event in events]
    assert {*mails[:sent]} <= mailed(tmp_path) <= {*mails}


def test_the_shop_keeps_the_tables_of_another_store_until_they_are_discarded(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "examples.shop", "--data-dir", tmp_path, "--pause", "600"]

    def run_shop(*options: str) -> tuple[int, str]:
        with subprocess.Popen(
            [*command, *options], cwd=ROOT, env=clean_environ(), stderr=subprocess.PIPE, text=True
        ) as shop:
            said = next(
                (line for line in shop.stderr if line.startswith(("order-", "The shop has failed"))), ""
            )
            if said.startswith("order-"):
                shop.terminate()
            shop.stderr.read()
        return shop.returncode, said

    assert run_shop()[0] == 0
    before = projected(tmp_path)
    shutil.rmtree(tmp_path / "store")
    code, said = run_shop()
    assert (code, "discard_tables" in said, projected(tmp_path)) == (1, True, before)
    assert run_shop("--discard-tables")[0] == 0
    assert projected(tmp_path)[1].isdisjoint(before[1])


@pytest.mark.timeout(600)
def test_the_shop_survives_the_lab_which_reports_a_failing_consumer_beside_it(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    result = run(
        *("lab", "--faults", "kill,pause", "--minutes", "0.3", "--seed", "1", "--clients", "2"),
        *(
            "--run",
            shlex.join([sys.executable, "-m", "examples.shop", "--connect", "--data-dir", str(tmp_path)]),
        ),
        *("--run", shlex.join([sys.executable, "-c", FAILING_CONSUMER]), "--network", "proxies", "--json"),
    )
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    shop, failing = report["program_ends"]
    assert (shop["stopped"], shop["exit_code"]) == (True, 0), Path(shop["log"]).read_text()
    left = {each["name"]: each for each in report["subscriptions"]}
    assert left["mails"]["parked"] == 0
    _, applied = projected(tmp_path)
    # Each command that is stored has a line in the log, and makes one event.
    commands = re.findall(
        r"^order-\S+: (?:place|pay|cancel|ship)[^:\n]*$", Path(shop["log"]).read_text(), re.MULTILINE
    )
    assert len(applied) == len(commands) > 0
    events, mails = (Counter(key.partition("@")[0] for key in keys) for keys in (applied, mailed(tmp_path)))
    assert events & mails
    assert (events - mails).total() <= left["mails"]["unprocessed"]

    assert left["invoices"]["parked"] + left["invoices"]["unprocessed"] == 5
    assert "KeyError" in Path(failing["log"]).read_text()
    assert {each.name for each in Path(shop["log"]).parent.iterdir()} == {"program-1.log", "program-2.log"}


@pytest.mark.timeout(600)
def test_an_order_that_was_deleted_from_three_nodes_comes_back_without_a_second_mail(tmp_path) -> None:
    (tmp_path / "backups").mkdir()
    with running(tmp_path, *"abc") as nodes, shoal.sync.connect(*(each.url for each in nodes)) as store:
        owner = Owner(tmp_path, nodes)
        eventually_sync(lambda: owner.run("shoal append probe t 1", (0, 4, 5)))

        command = [
            sys.executable,
            "-m",
            "examples.shop",
            "--connect",
            "--data-dir",
            tmp_path,
            "--pause",
            "0.05",
        ]

        @contextmanager
        def open_shop(*options):
            wanted = len(mailed(tmp_path)) + 20
            with subprocess.Popen([*command, *options], cwd=ROOT, env=owner.environ) as shop:
                try:
                    eventually_sync(lambda: len(mailed(tmp_path)), at_least(wanted))
                    yield
                finally:
                    shop.terminate()
            assert shop.returncode == 0

        with open_shop():
            order = store.streams.read_events(shoal.EventFilter(types=("shipped",))).events[0].stream_id
            former = store.streams.read(order)
            store.subscriptions.wait_for("mails", former[-1].position)
            owner.run(f"shoal backup backups && shoal delete {order}")
        owner.run(f"shoal export order.jsonl --backup backups --pattern {order}")
        owner.run("shoal import order.jsonl --reuse-ids")
        refused = subprocess.run(
            command, cwd=ROOT, env=owner.environ, capture_output=True, text=True, check=False
        )
        assert (refused.returncode, "discard_tables" in refused.stderr, "Traceback" in refused.stderr) == (
            1,
            True,
            False,
        )
        with open_shop("--discard-tables"):
            store.subscriptions.wait_for("mails", store.streams.read(order)[-1].position)
        assert [each.event_id for each in store.streams.read(order)] == [each.event_id for each in former]
        assert sum(key.startswith(f"{order}@") for key in mailed(tmp_path)) == len(former)
        events = store.streams.read_events(shoal.EventFilter(stream_pattern="order-*"), 0, None).events
    with closing(sqlite3.connect(tmp_path / "orders.db")) as database:
        assert dict(database.execute("SELECT id, status FROM orders")) == {
            each.stream_id: each.event_type for each in events
        }
        assert database.execute("SELECT sum(cents) FROM sales").fetchone()[0] == sum(
            each.data["cents"] for each in events if each.event_type == "paid"
        )
