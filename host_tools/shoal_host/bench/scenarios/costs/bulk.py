"""Compares the commands that move many events with the same work done by `sqlite3`, `csv` and `json`."""

from __future__ import annotations

import asyncio
import csv
import json
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Final

import shoal
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.meters import Command, command, cpu_ms
from shoal_host.bench.harness.processes import Node, shoald
from shoal_host.bench.harness.rows import Row, check_count, compared
from shoal_host.bench.scenarios.costs.orders import ORDER_EVENTS, fill_orders

_START_S: Final = 1_700_000_000
_TABLE: Final = ("--time-column", "time", "--time-zone", "UTC", "--number-column", "f*", "--yes")
_LINES: Final = "sqlite3 and json"
_INSERTS: Final = "csv and sqlite3"
_ROWS: Final = {
    "export": ("CPU time of `shoal export` to JSON Lines", "ms", _LINES),
    "tail": ("CPU time of `shoal tail --json`, catching up", "ms", _LINES),
    "query": ("CPU time of `shoal query --json`", "ms", _LINES),
    "query-memory": ("memory of that command", "MB", "a tenth of the events"),
    "restore": ("CPU time of `shoal restore`", "ms", "VACUUM INTO"),
    "table": ("CPU time of `shoal append --file`, one stream", "ms", _INSERTS),
    "short-streams": (f"the same with {ORDER_EVENTS} rows in each stream", "ms", _INSERTS),
    "repeated": ("the same again, which stores nothing", "ms", _INSERTS),
}


async def rows(bench: Bench) -> list[Row]:
    """Measure each command together with the node. The time includes the command's start."""
    events = bench.sizes.catch_up_events
    phases = await bench.run_phases(dict[str, tuple[float, float]], costs, events)
    return [
        compared(f"bulk-{name}", f"{what}, {events:,} events", unit, [each[name] for each in phases], against)
        for name, (what, unit, against) in _ROWS.items()
    ]


async def costs(directory: str, events: int) -> dict[str, tuple[float, float]]:
    """Return the cost of each job, and its floor. Runs in a child process."""
    root = Path(directory)
    await fill_orders(root / "orders", events)
    lines_ms = await _floor_ms(_write_lines, root)
    copy_ms = await _floor_ms(_copy, root)
    async with shoald(root / "orders") as node:
        exported = await _with_node(node, "export", root / "orders.jsonl")
        tail = await _with_node(node, "tail", "--after", 0, "--count", events, "--json")
        query = await _with_node(node, "query", "--count", events, "--json")
        tenth = await _with_node(node, "query", "--count", events // 10, "--json")
        await _with_node(node, "backup", root / "orders.shoal")
    restored = await command("restore", root / "orders.shoal", "--data-dir", root / "restored")
    table = root / "table.csv"
    await asyncio.to_thread(_write_table, table, events)
    inserts_ms = await _floor_ms(_insert, root)
    async with shoald(root / "tables") as node, shoal.connect(node.url) as store:
        whole = await _with_node(node, "append", "all", "measured", "--file", table, *_TABLE)
        by_stream = ("append", "order-", "measured", "--file", table, "--stream-column", "order", *_TABLE)
        short = await _with_node(node, *by_stream)
        repeated = await _with_node(node, *by_stream)
        check_count("stored", (await store.ask("GET", "/v1/counts"))["events"], 2 * events)
    return {
        "export": (exported.cpu_ms, lines_ms),
        "tail": (tail.cpu_ms, lines_ms),
        "query": (query.cpu_ms, lines_ms),
        "query-memory": (query.peak_bytes / 1e6, tenth.peak_bytes / 1e6),
        "restore": (restored.cpu_ms, copy_ms),
        "table": (whole.cpu_ms, inserts_ms),
        "short-streams": (short.cpu_ms, inserts_ms),
        "repeated": (repeated.cpu_ms, inserts_ms),
    }


async def _with_node(node: Node, *arguments: object) -> Command:
    before = cpu_ms(node)
    spent = await command(*arguments, "--url", node.url)
    return spent._replace(cpu_ms=spent.cpu_ms + cpu_ms(node) - before)


async def _floor_ms(work: Callable[[Path], None], root: Path) -> float:
    began = time.process_time()
    await asyncio.to_thread(work, root)
    return (time.process_time() - began) * 1_000


def _orders(root: Path) -> closing[sqlite3.Connection]:
    (path,) = root.glob("orders/db/g*/main-*.db")
    return closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True))


def _write_lines(root: Path) -> None:
    sql = (
        "SELECT s.name, e.version, e.position, t.name, e.epoch_us, e.tags, e.data "
        "FROM event e JOIN stream s ON s.id = e.stream JOIN type t ON t.id = e.type"
    )
    with _orders(root) as database, (root / "floor.jsonl").open("w", encoding="utf-8") as file:
        for *fields, tags, data in database.execute(sql):
            file.write(f"[{json.dumps(fields)},{tags.decode()},{data.decode()}]\n")


def _copy(root: Path) -> None:
    with _orders(root) as database:
        database.execute("VACUUM INTO ?", (str(root / "copy.db"),))


def _write_table(path: Path, count: int) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        table = csv.writer(file)
        table.writerow(("time", "order", "f0", "f1", "f2", "f3"))
        for number in range(count):
            moment = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(_START_S + number))
            values = (number * step % 4_001 / 100 for step in (3, 7, 11, 13))
            table.writerow((moment, f"n{number // ORDER_EVENTS}", *values))


def _insert(root: Path) -> None:
    """Store the table's rows as JSON, with the indexes that an event store needs."""
    with (
        closing(sqlite3.connect(root / "rows.db")) as database,
        (root / "table.csv").open(encoding="utf-8") as file,
    ):
        database.executescript(
            "CREATE TABLE event (position INTEGER PRIMARY KEY, stream, id, data); "
            "CREATE INDEX by_stream ON event (stream); CREATE UNIQUE INDEX by_id ON event (id)"
        )
        values = (
            (row.pop("order"), row.pop("time"), json.dumps({name: float(cell) for name, cell in row.items()}))
            for row in csv.DictReader(file)
        )
        with database:
            database.executemany("INSERT INTO event VALUES (NULL, ?, ?, ?)", values)
