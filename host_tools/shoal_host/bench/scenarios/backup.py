"""Compares backing up the large store with copying its files, and measures append latency during backups."""

from __future__ import annotations

import asyncio
import http.client
import os
import shutil
import time
from pathlib import Path
from typing import Final

import msgspec

from shoal_host.bench.harness import load
from shoal_host.bench.harness.bench import PHASES, Bench
from shoal_host.bench.harness.processes import call, shoald
from shoal_host.bench.harness.rows import Ratio, Row, Spread, at_most
from shoal_host.local.cluster_layout import free_port

_CONNECTIONS: Final = 8
_SLOW_BYTES_S: Final = 1_000_000
_MB: Final = 1_000_000
_PIECE_BYTES: Final = 1024 * 1024


class Saved(msgspec.Struct, frozen=True):
    """The size of a file, and the time taken to write and sync it."""

    size: int
    seconds: float


def save(port: int, path: str) -> Saved:
    """Download a full backup into a file. Runs in a child process."""
    began = time.perf_counter()
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.request("GET", "/v1/backup")
    with Path(path).open("wb") as file:
        shutil.copyfileobj(connection.getresponse(), file, _PIECE_BYTES)
        os.fsync(file.fileno())
        return Saved(file.tell(), time.perf_counter() - began)


def copy(directory: str, path: str) -> Saved:
    """Concatenate the database files into one file, as a baseline. Runs in a child process."""
    began = time.perf_counter()
    with Path(path).open("wb") as file:
        for each in sorted(Path(directory).rglob("*")):
            if each.is_file():
                with each.open("rb") as source:
                    shutil.copyfileobj(source, file, _PIECE_BYTES)
        os.fsync(file.fileno())
        return Saved(file.tell(), time.perf_counter() - began)


def read_backups(port: int, seconds: float, bytes_s: int | None) -> int:
    """Download backups for `seconds`, at up to `bytes_s` bytes a second. Returns the bytes received.

    Runs in a child process.
    """
    end, count = time.perf_counter() + seconds, 0
    while time.perf_counter() < end:
        connection = http.client.HTTPConnection("127.0.0.1", port)
        connection.request("GET", "/v1/backup")
        response = connection.getresponse()
        while time.perf_counter() < end and (piece := response.read1(_PIECE_BYTES)):
            count += len(piece)
            if bytes_s is not None:
                time.sleep(len(piece) / bytes_s)
        connection.close()
    return count


async def rows(bench: Bench) -> list[Row]:
    """Compare a backup with a file copy. Also measure append latency during fast and slow backups, and without any."""
    large, directory = await bench.large(), bench.fresh("backup")
    port, sizes = free_port(), bench.sizes
    saved: list[Saved] = []
    copied: list[Saved] = []
    took: dict[str, list[float]] = {"alone": [], "fast": [], "slow": []}
    async with shoald(large.data_dir, port):
        await call(load.Load, load.run_load, [port], _CONNECTIONS, 0.3, f"{directory.name}-warm")
        for _ in range(PHASES):
            for found, job, source in ((copied, copy, str(large.data_dir / "db")), (saved, save, port)):
                path = directory / "saved"
                found.append(await call(Saved, job, source, str(path)))
                path.unlink()
        for turn in range(max(PHASES, sizes.idle_pairs // 10)):
            for name, found_s in took.items():
                stream = f"{directory.name}-{name}-{turn}"
                found_s.append(await _p99_s(port, sizes.phase_s, stream, name))
    bench.done_with(directory)
    speed = Spread.of(one.size / one.seconds / _MB for one in saved)
    files = Spread.of(one.size / one.seconds / _MB for one in copied)
    slower = Spread.of(one.seconds / other.seconds for one, other in zip(saved, copied, strict=True))
    return [
        Row(
            "backup",
            f"a backup of {large.events:,} events",
            "MB/s",
            speed,
            Ratio(speed.median / files.median, "copying the files of the databases", files.median),
            details={
                "times_as_long_as_copying": slower,
                "bytes": saved[-1].size,
                "bytes_of_files": copied[-1].size,
            },
        ),
        *(_latency_row(name, took[name], took["alone"]) for name in ("fast", "slow")),
    ]


def _latency_row(name: str, took_s: list[float], alone_s: list[float]) -> Row:
    p99 = Spread.of(each * 1000 for each in took_s)
    alone = Spread.of(each * 1000 for each in alone_s)
    ratio = Spread.of(each / other for each, other in zip(took_s, alone_s, strict=True))
    return Row(
        f"backup-appends-{name}",
        f"p99 of an append while a {name} reader takes backups",
        "ms",
        p99,
        Ratio(ratio.median, "without", alone.median),
        (at_most("2x that", ratio.median, 2.0),),
        {"ratio": ratio},
    )


async def _p99_s(port: int, seconds: float, stream: str, name: str) -> float:
    """Return the p99 latency of appends. `name` selects the concurrent backup: "fast", "slow" or "alone" (none)."""
    appending = call(load.Load, load.run_load, [port], _CONNECTIONS, seconds, stream)
    if name == "alone":
        return (await appending).p99_s
    pace = _SLOW_BYTES_S if name == "slow" else None
    found, _ = await asyncio.gather(appending, call(int, read_backups, port, seconds, pace))
    return found.p99_s
