"""Tests that events too large for a database row are refused, and do not block replay if already in a journal."""

from __future__ import annotations

from pathlib import Path

import apsw
import pytest

from shoal.config import Config
from shoal.errors import BodyTooLarge
from shoal.model.machine.commands import (
    Append,
    CreateStore,
    Proposal,
    ProposedEvent,
    SaveSnapshot,
    Write,
    encode,
)
from shoal.node.node import Node
from shoal.raft.log import Kind
from shoal.storage.disk.files import RealFiles
from shoal.storage.engine import engine as engine_module
from shoal.storage.engine.engine import Engine, Settings
from shoal.storage.journal.segment import Identity, Record
from shoal.storage.queries import queries
from shoal.storage.tables import oversized
from shoal.storage.tables.oversized import MOST_BYTES, notes_of, storable
from shoal.store.common.ports import Bounds
from shoal.types import ANY_VERSION, Limits, NewEvent

SETTINGS = Settings(commit_rows=1_000, commit_bytes=1 << 20, cache_bytes=1 << 20, wal_limit_bytes=1 << 24)
ROW = 10_000
LARGE = b'"' + b"x" * ROW + b'"'


def test_configured_limits_are_capped_at_what_a_row_can_hold() -> None:
    asked = Limits(body_bytes=2**30, event_bytes=2**30)
    assert storable(asked) == Limits(body_bytes=MOST_BYTES, event_bytes=MOST_BYTES)
    assert storable(Limits()) == Limits()
    (note,) = notes_of(asked)
    assert "536,870,912" in note
    assert notes_of(Limits()) == []


def test_the_largest_row_fits_whatever_else_is_configured() -> None:
    """With every limit at its maximum, a row fits in SQLite, even if each tag character is a 6-byte JSON escape."""
    tags = 10_000 * (4096 * 6 + 3)
    names = 3 * 4096 + 3 * 255
    assert MOST_BYTES + tags + names < apsw.Connection(":memory:").limit(apsw.SQLITE_LIMIT_LENGTH)
    assert oversized.ROW_BYTES + names + 1_000 < 1_000_000_000


def record(index: int, *commands: object) -> Record:
    payload = encode(Proposal(index * 10, index * 10, list(commands)))  # type: ignore[arg-type]
    return Record(Kind.NORMAL, index, 1, payload, 0, 0, 0, 0)


def append(number: int, **fields: object) -> Append:
    event = ProposedEvent(f"id-{number}", True, "e", **({"data": b"1"} | fields))  # type: ignore[arg-type]
    return Append("a", [Write("s", ANY_VERSION, [event])])


def test_an_oversized_journal_entry_is_applied_with_its_payload_in_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log is replayed twice, as happens if the power fails before the first replay is committed to SQLite."""
    for module in (engine_module, oversized):
        monkeypatch.setattr(module, "ROW_BYTES", ROW)
    log = [
        record(1, CreateStore("a")),
        record(2, append(1), append(2, data=LARGE, metadata=b'{"m":1}'), append(3)),
        record(3, append(4, metadata=LARGE), SaveSnapshot("a", "s", 3, LARGE)),
        record(4, append(5)),
    ]
    (tmp_path / "db" / "g1").mkdir(parents=True)
    for _ in range(2):
        made = Engine(
            tmp_path / "db" / "g1", SETTINGS, Identity("c", "n", b"i" * 16), lambda _: tmp_path, RealFiles()
        )
        made.replay(log)
        connection = made.stores["a"].connection
        rows = queries.stream_rows(connection, "s", 0, 9, Bounds(0, 0, "forward", 9, 1 << 20))
        assert [(row[1], row[2], row[3]) for row in rows] == [(n, n + 1, f"id-{n + 1}") for n in range(5)]
        assert rows[1][6:9] == (b'{"kept_in":"2-1","bytes":10002}', None, b'{"m":1}')
        assert rows[3][6:9] == (b"1", None, b'{"kept_in":"3-1","bytes":10002}')
        (saved,) = queries.snapshots(connection, "s", 3, latest=False)
        assert saved.data == {"kept_in": "3-2", "bytes": 10_002}
        kept = tmp_path / "db" / "oversized"
        assert {path.name: path.read_bytes() for path in kept.iterdir()} == dict.fromkeys(
            ("2-1", "3-1", "3-2"), LARGE
        )
        assert len(made.notes) == 3
        assert str(kept / "2-1") in made.notes[0]
        made.close()


async def test_a_node_refuses_data_larger_than_a_row_despite_higher_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(oversized, "MOST_BYTES", ROW)
    config = Config(
        data_dir=tmp_path, telemetry_handlers=(), limits=Limits(body_bytes=2**30, event_bytes=2**30)
    )
    async with await Node.open(config) as node:
        store = node.store("main")
        with pytest.raises(BodyTooLarge):
            await store.streams.append("s", ANY_VERSION, [NewEvent("e", "x" * ROW)])
        half = "x" * (ROW * 2 // 3)
        with pytest.raises(BodyTooLarge):
            await store.streams.append("s", ANY_VERSION, [NewEvent("e", half), NewEvent("e", half)])
        with pytest.raises(BodyTooLarge):
            await store.snapshots.save("s", 0, half, {"m": half})
        assert await store.streams.append("s", ANY_VERSION, [NewEvent("e", half)]) == 0
