"""Records a run's operations and faults in memory, and in a JSON Lines file for `shoal lab --check`."""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import msgspec

from shoal.errors import ConfigError
from shoal_host.lab.history import HistoryEvent, Operation
from shoal_host.lab.rounds import LossRecord, RoundRecord


class RunRecord(msgspec.Struct, frozen=True, tag_field="line", tag="run"):
    """The parameters of the run. `consumers` are the kinds of the guide's consumers, and `programs` the user's own."""

    seed: int
    nodes: int
    seconds: float
    faults: tuple[str, ...]
    network: str
    consumers: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()


class OperationRecord(msgspec.Struct, frozen=True, tag_field="line", tag="operation"):
    """One client operation."""

    operation: Operation


class FaultRecord(msgspec.Struct, frozen=True, tag_field="line", tag="fault"):
    """A fault that was active from `begin_us` to `end_us`, and whose effects were gone by `over_us`."""

    fault: str
    node: str
    kinds: tuple[str, ...]
    begin_us: int
    end_us: int
    over_us: int


class ReplacementRecord(msgspec.Struct, frozen=True, tag_field="line", tag="replacement"):
    """The node `new` has taken the place of `old`, and serves requests.

    `copied` means that it started from a copy of the databases, and not from the beginning of the log. `later_leader`
    means that it was added to a Raft cluster whose leader was not a founder.
    """

    old: str
    new: str
    copied: bool
    later_leader: bool


class FinalEventRecord(msgspec.Struct, frozen=True, tag_field="line", tag="final"):
    """An event that was in the store at the end of the run."""

    event: HistoryEvent


class ViolationRecord(msgspec.Struct, frozen=True, tag_field="line", tag="found"):
    """A problem observed during the run that the recorded operations do not reveal, such as a node crash.

    `fatal` means that the run could not continue, so the store's final contents are unknown.
    """

    what: str
    fatal: bool = False


class ProgramRecord(msgspec.Struct, frozen=True, tag_field="line", tag="program"):
    """How one of the user's programs has ended, by itself or `stopped` by the lab.

    `exit_code` is negative for a signal, and None if the program could not be stopped.
    """

    command: str
    exit_code: int | None
    stopped: bool
    log: str


class SubscriptionRecord(msgspec.Struct, frozen=True, tag_field="line", tag="subscription"):
    """What the user's programs have left in a subscription. `reason` says why its first parked event failed."""

    store: str
    name: str
    parked: int
    unprocessed: int
    reason: str = ""


Line = (
    RunRecord
    | ProgramRecord
    | SubscriptionRecord
    | OperationRecord
    | FaultRecord
    | ReplacementRecord
    | FinalEventRecord
    | ViolationRecord
    | RoundRecord
    | LossRecord
)


class Recorder:
    """A context manager that records a run's operations and faults in memory and in the file `path`."""

    def __init__(self, path: Path, *, monotonic_ns: Callable[[], int] = time.monotonic_ns) -> None:
        self._path = path
        self._monotonic_ns = monotonic_ns
        self._origin_ns = monotonic_ns()
        self._numbers = count(1)
        self.lines: list[Line] = []
        self._file = path.open("wb")

    def __enter__(self) -> Recorder:
        return self

    def __exit__(self, *exc: object) -> None:
        self._file.close()

    def now_us(self) -> int:
        """Return the number of microseconds since the run began."""
        return (self._monotonic_ns() - self._origin_ns) // 1_000

    def number(self) -> int:
        """Allocate and return the next operation number."""
        return next(self._numbers)

    def add(self, line: Line) -> None:
        """Record a line in memory and in the file."""
        self.lines.append(line)
        self._file.write(msgspec.json.encode(line) + b"\n")


def read_lines(path: Path) -> list[Line]:
    """Read a file that `Recorder` wrote. Raises ConfigError if a line is not valid."""
    lines: list[Line] = []
    decode = msgspec.json.Decoder[Any](Line).decode
    with path.open("rb") as file:
        for number, text in enumerate(file, 1):
            try:
                lines.append(decode(text))
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise ConfigError(
                    "--check", f"{path}, line {number} is not a history record: {error}"
                ) from error
    return lines
