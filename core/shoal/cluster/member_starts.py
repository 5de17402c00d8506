"""The last process of each member, by which old copies of a card are recognised.

Each start of a data directory has a higher number than the one before (`next_boot`). If a member connects with a
number that another of its processes has used, its data is an old copy. It then lacks entries that it has acknowledged
and votes that it has cast. A quorum may depend on them, so the member takes no part in consensus until it is a learner.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from shoal.peers.hello import FORGOTTEN, Hardware, PeerSeen, ProcessInstance, Refusal
from shoal.raft.membership import MEMBERS_MAX
from shoal.system.durable import write_durably

MEMBER_STARTS_FILE: Final = "lives.json"
_FILE_BYTES_MAX: Final = 100_000
_FORMAT: Final = 1

_log: Final = logging.getLogger("shoal.cluster")


class KnownProcess(msgspec.Struct, frozen=True):
    """The last accepted process of a member, and the digests of its hardware."""

    node_id: str
    incarnation: bytes
    run: bytes
    boot: int
    hardware: tuple[bytes, ...] = ()


class StartsRecord(msgspec.Struct, frozen=True):
    """The file: the last process of each member, and of this node its last `starts` and whether it `forgot` entries.

    `accepted` are the digests of the hardware on which an operator has accepted this node.
    """

    format: int = _FORMAT
    forgot: bool = False
    lives: tuple[KnownProcess, ...] = ()
    starts: tuple[tuple[int, bytes], ...] = ()
    accepted: tuple[bytes, ...] = ()


class MemberProcesses:
    """The last process of each member."""

    def __init__(self) -> None:
        self._known: dict[str, KnownProcess] = {}

    def all(self) -> tuple[KnownProcess, ...]:
        """All that are known, sorted by node id."""
        return tuple(self._known[node_id] for node_id in sorted(self._known))

    def restore(self, lives: Sequence[KnownProcess]) -> None:
        """Load the processes that were saved before the restart."""
        self._known = {life.node_id: life for life in lives[:MEMBERS_MAX]}

    def is_last(self, seen: PeerSeen) -> bool:
        """Whether this is the last process that is remembered, and not another one of the same member."""
        known = self._known.get(seen.hello.node_id)
        return known is not None and known.run == seen.hello.life.run != b""

    def objection(self, seen: PeerSeen) -> Refusal | None:
        """Why the data of a process is an old copy; None if it is not."""
        hello, known = seen.hello, self._known.get(seen.hello.node_id)
        life = hello.life
        if known is None or known.incarnation != hello.incarnation or life.boot == 0 or life.forgot:
            return None
        follows = life.boot > known.boot and dict(life.starts).get(known.boot, known.run) == known.run
        if life.run == known.run or follows:
            return None
        return Refusal(
            FORGOTTEN,
            f"its data is at start {life.boot}, which does not follow on start {known.boot} that was seen before: an "
            "old copy of its card was put back, which lacks entries that it has acknowledged since",
            known.boot,
        )

    def has_moved(self, node_id: str, incarnation: bytes, now: Hardware) -> bool:
        """Whether a member runs on other hardware than before and was not accepted there.

        A member without known hardware, for instance in a container, may run anywhere.
        """
        known = self._known.get(node_id)
        if known is None or known.incarnation != incarnation or now.accepted:
            return False
        return bool(known.hardware and now.digests) and not set(known.hardware) & set(now.digests)

    def remember(self, seen: PeerSeen) -> bool:
        """Remember the process of an accepted hello; whether there is something new to save."""
        return self.keep(seen.hello.node_id, seen.hello.incarnation, seen.hello.life)

    def keep(self, node_id: str, incarnation: bytes, life: ProcessInstance) -> bool:
        """Remember a process; whether there is something new to save. Without digests the known hardware stays."""
        before, hardware = self._known.get(node_id), life.hardware.digests
        if not hardware and before is not None and before.incarnation == incarnation:
            hardware = before.hardware
        known = KnownProcess(node_id, incarnation, life.run, life.boot, hardware)
        if life.boot == 0 or before == known:
            return False
        self._known[node_id] = known
        return True

    def keep_only(self, node_ids: Sequence[str]) -> None:
        """Forget all other nodes."""
        self._known = {node_id: life for node_id, life in self._known.items() if node_id in node_ids}


def load_record(data_dir: Path) -> StartsRecord:
    """The content of the file; an empty record if it is missing or damaged, which is logged. Blocks."""
    path = data_dir / MEMBER_STARTS_FILE
    try:
        if path.stat().st_size > _FILE_BYTES_MAX:
            raise ValueError("it is too large")
        record = msgspec.json.decode(path.read_bytes(), type=StartsRecord)
        if record.format != _FORMAT:
            raise ValueError(f"it has format {record.format}, this release reads {_FORMAT}")
    except FileNotFoundError:
        return StartsRecord()
    except (OSError, ValueError, RecursionError) as error:
        _log.warning("%s cannot be read, so it is replaced by a new file: %s", path, error)
        return StartsRecord()
    return record


def save_record(data_dir: Path, record: StartsRecord) -> None:
    """Write the file durably. Blocks. Raises OSError."""
    write_durably(data_dir / MEMBER_STARTS_FILE, msgspec.json.format(msgspec.json.encode(record)) + b"\n")
