"""Builds a report from a run's recorded operations and faults. This module does no I/O.

`evaluate` turns the recorded `Line`s into a `Report`, and `verdict` and the `describe_` functions put that into words.
A `FaultRecord` has three times: the fault is injected at `begin_us` and lifted at `end_us`, and the recovery from it
lasts until `over_us`. A fault that the run did not really test counts as a violation too.
"""

# In a *run* of the lab, clients use a cluster while faults are injected into it. The calm period at the start is
# recorded as the pseudo-fault `NONE`, with an empty `node`. The fault records therefore span the whole run.

from __future__ import annotations

import signal
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any, Final

import msgspec

from shoal.base.text import counted
from shoal_host.lab.history import History, Operation
from shoal_host.lab.history_checks import check
from shoal_host.lab.recorder import (
    FaultRecord,
    FinalEventRecord,
    Line,
    OperationRecord,
    ProgramRecord,
    ReplacementRecord,
    RunRecord,
    SubscriptionRecord,
    ViolationRecord,
)
from shoal_host.lab.round_checks import check_round
from shoal_host.lab.round_counts import RoundCounts, count_rounds
from shoal_host.lab.rounds import LossRecord, RoundRecord
from shoal_host.lab.schedule import NATS_KINDS, NONE

MIN_TOLERANT_NODES: Final = 3
"""The smallest cluster size that stays available while one node is faulty."""
ELECTION_LIMIT_MS: Final = 10_000
"""The time in which the healthy nodes must elect a leader during a fault: twice the longest election timeout."""
_CLEAN_ENDS: Final = (0, -signal.SIGTERM, 128 + signal.SIGTERM)
"""The exit codes of a program that has obeyed SIGTERM. A shell adds 128 to the signal that has ended its child."""


class FaultRow(msgspec.Struct, frozen=True):
    """The statistics for one kind of fault.

    - `operations`: operations started between injection and full recovery.
    - `acked`: appends acknowledged in the same period.
    - `acked_during`: appends acknowledged while the fault was active.
    - `stayed_ms`: the total time for which the fault was active.
    - `longest_gap_ms`: the longest time without an acknowledgement, ignoring episodes with two faults at once.
    """

    fault: str
    times: int
    operations: int
    acked: int
    acked_during: int
    stayed_ms: int
    longest_gap_ms: int


class Report(msgspec.Struct, frozen=True):
    """The statistics of a run. If `violations` is empty, no problem was found.

    - `seconds` is the planned time, and `ran_ms` the time for which the clients really ran.
    - `longest_outage_ms` is the longest time without an acknowledged append, and `longest_outage_at` its fault.
    - `is_complete` is false if the run could not continue, so that its history was not checked.
    - `program_ends` and `subscriptions` are about the user's programs. What they leave is no violation, because a
      program may park an event on purpose, and is stopped in the middle of its work.
    - `ordered` is what the ordered consumer has exercised, or None if the history has no round.
    """

    seed: int
    nodes: int
    seconds: float
    network: str
    operations: int
    acked: int
    events: int
    outcomes: dict[str, int]
    faults: list[FaultRow]
    violations: list[str]
    elections: int | None = None
    # This is the path of the file with the recorded lines.
    history: str = ""
    replacements: tuple[ReplacementRecord, ...] = ()
    consumers: tuple[str, ...] = ()
    programs: tuple[str, ...] = ()
    ran_ms: int = 0
    longest_outage_ms: int = 0
    longest_outage_at: str = ""
    is_complete: bool = True
    program_ends: tuple[ProgramRecord, ...] = ()
    subscriptions: tuple[SubscriptionRecord, ...] = ()
    ordered: RoundCounts | None = None


def evaluate(lines: Sequence[Line], *, elections: int | None = None, history: str = "") -> Report:
    """Compute the statistics and run the checkers."""
    parameters = next((line for line in lines if isinstance(line, RunRecord)), RunRecord(0, 0, 0, (), ""))
    operations = [line.operation for line in lines if isinstance(line, OperationRecord)]
    final = [line.event for line in lines if isinstance(line, FinalEventRecord)]
    faults = [line for line in lines if isinstance(line, FaultRecord)]
    rounds = [line for line in lines if isinstance(line, RoundRecord)]
    losses = [line for line in lines if isinstance(line, LossRecord)]
    rows = fault_rows(operations, faults, parameters)
    violations = [line.what for line in lines if isinstance(line, ViolationRecord)]
    outage_us, outage_at = _longest_outage(_acks_us(operations), faults)
    is_complete = not any(isinstance(line, ViolationRecord) and line.fatal for line in lines)
    if is_complete:
        violations += [*untested_faults(rows, parameters.nodes), *check(History(operations, final))]
        violations += [what for record in rounds for what in check_round(record, losses, faults)]
    return Report(
        seed=parameters.seed,
        nodes=parameters.nodes,
        seconds=parameters.seconds,
        network=parameters.network,
        operations=len(operations),
        acked=sum(map(_acked, operations)),
        events=len(final),
        outcomes=dict(Counter(map(_outcome, operations)).most_common()),
        faults=rows,
        violations=violations,
        elections=elections,
        history=history,
        replacements=tuple(line for line in lines if isinstance(line, ReplacementRecord)),
        consumers=parameters.consumers,
        programs=parameters.programs,
        ran_ms=(faults[-1].over_us - faults[0].begin_us) // 1_000 if faults else 0,
        longest_outage_ms=outage_us // 1_000,
        longest_outage_at=outage_at,
        is_complete=is_complete,
        # The programs are stopped in the reverse order of their start.
        program_ends=tuple(line for line in reversed(lines) if isinstance(line, ProgramRecord)),
        subscriptions=tuple(line for line in lines if isinstance(line, SubscriptionRecord)),
        ordered=count_rounds(rounds, losses) if rounds else None,
    )


def has_acknowledged(lines: Sequence[Line], since_us: int) -> bool:
    """Return whether the last acknowledged append was completed at `since_us` or later."""
    for line in reversed(lines):
        if isinstance(line, OperationRecord) and _acked(line.operation):
            return (line.operation.completed_us or 0) >= since_us
    return False


def _acks_us(operations: Sequence[Operation]) -> list[int]:
    return sorted(operation.completed_us or 0 for operation in operations if _acked(operation))


def _longest_outage(acks_us: Sequence[int], faults: Sequence[FaultRecord]) -> tuple[int, str]:
    """Return the longest time without an acknowledgement, and the fault in which most of that time lies."""
    if not faults:
        return 0, ""
    marks = sorted([faults[0].begin_us, *acks_us, faults[-1].over_us])
    begin_us, end_us = max(pairwise(marks), key=lambda gap: gap[1] - gap[0])
    # The key is the time for which a fault and its recovery overlap the gap.
    worst = max(faults, key=lambda record: min(end_us, record.over_us) - max(begin_us, record.begin_us))
    # The text stays empty for a record without a node, such as that of the calm period.
    return end_us - begin_us, worst.node and f"{worst.fault} at {worst.node}"


def fault_rows(
    operations: Sequence[Operation], faults: Sequence[FaultRecord], parameters: RunRecord
) -> list[FaultRow]:
    """Return one row for each planned kind of fault, and one row for the period before the first fault."""
    acks_us = _acks_us(operations)
    begun_us = sorted(operation.invoked_us for operation in operations)
    rows = []
    for kind in (NONE, *parameters.faults):
        records = [record for record in faults if kind in record.kinds]
        rows.append(
            FaultRow(
                kind,
                len(records),
                sum(_count(begun_us, record.begin_us, record.over_us) for record in records),
                sum(_count(acks_us, record.begin_us, record.over_us) for record in records),
                sum(_count(acks_us, record.begin_us, record.end_us) for record in records),
                sum(record.end_us - record.begin_us for record in records) // 1_000,
                max(
                    (_longest_gap_us(acks_us, record) for record in records if len(record.kinds) == 1),
                    default=0,
                )
                // 1_000,
            )
        )
    return rows


def _count(sorted_us: Sequence[int], begin_us: int, end_us: int) -> int:
    return bisect_left(sorted_us, end_us) - bisect_left(sorted_us, begin_us)


def untested_faults(rows: Iterable[FaultRow], nodes: int) -> list[str]:
    """Return a message for each kind of fault that the run did not really test.

    For example, the fault was never injected, or no append succeeded around it.
    """
    found = []
    for row in rows:
        if row.times == 0:
            found.append(f"the fault {row.fault} was never injected")
        elif row.operations == 0 or row.acked == 0:
            found.append(
                f"under {row.fault} there were {row.operations} operations and {row.acked} acknowledgements"
            )
        elif row.fault in NATS_KINDS:
            # All appends may fail during a NATS fault, because the NATS election can take longer than the fault lasts.
            # The fault injector has its own check that failover works.
            continue
        elif row.acked_during == 0 and nodes >= MIN_TOLERANT_NODES and row.stayed_ms > ELECTION_LIMIT_MS:
            found.append(f"during {row.fault} nothing was acknowledged, although a majority was healthy")
    return found


def _longest_gap_us(acks_us: Sequence[int], record: FaultRecord) -> int:
    """Return the longest interval without an acknowledgement during the fault and the recovery from it."""
    first, last = bisect_left(acks_us, record.begin_us), bisect_left(acks_us, record.over_us)
    # The last gap lasts until the next acknowledgement, even if that comes after the recovery.
    after = acks_us[last] if last < len(acks_us) else record.over_us
    marks = [record.begin_us, *acks_us[first:last], after]
    return max(later - earlier for earlier, later in pairwise(marks))


def _acked(operation: Operation) -> bool:
    return operation.kind == "append" and operation.applied


def _outcome(operation: Operation) -> str:
    what = operation.kind.replace("_", " ")
    return f"{what}: {operation.outcome}" + (f", {operation.error}" if operation.error else "")


def verdict(report: Report) -> list[str]:
    """Return the sentences with which the report begins: the result, what was checked, and the longest outage."""
    count = len(report.violations)
    result = f"Failed: {counted(count, 'violation')}" if count else "Passed: no violations"
    warnings = sum(map(_stopped_badly, report.program_ends)) + sum(map(_has_leftovers, report.subscriptions))
    advice = f" See the {counted(warnings, 'warning')} about your programs." if warnings else ""
    faults = counted(sum(row.times for row in report.faults if row.fault != NONE), "fault")
    checked = [
        f"whether {report.acked:,} acknowledged appends are stored exactly once, and all nodes agree",
        "whether reads are consistent, and a subscription delivers every event",
    ]
    if report.consumers:
        checked.append(f"whether consumers ({', '.join(report.consumers)}) keep running and get every event")
    if report.ordered:
        checked.append(
            "whether an ordered consumer that fails keeps its order, and loses no event in silence"
        )
    checked += [f"whether `{command}` avoids ending with an error" for command in report.programs]
    during = f", during {report.longest_outage_at}" if report.longest_outage_at else ""
    return [
        f"{result} in {report.ran_ms / 1_000:.0f} s, with {faults} on {counted(report.nodes, 'node')}.{advice}",
        *(
            ["The lab checked:", *(f"- {each}" for each in checked)]
            if report.is_complete
            else ["The run could not continue, so its events were not checked."]
        ),
        f"The longest outage was {report.longest_outage_ms / 1_000:.1f} s without an acknowledged append{during}.",
    ]


def describe_programs(report: Report) -> list[str]:
    """Return a line for each of the user's programs, and for each of their subscriptions."""
    return [*map(_program_line, report.program_ends), *map(_subscription_line, report.subscriptions)]


def how_it_ended(code: int) -> str:
    """Put a program's exit code, which is negative for a signal, into words."""
    return f"signal {-code}" if code < 0 else f"exit code {code}"


def _stopped_badly(program: ProgramRecord) -> bool:
    return program.stopped and program.exit_code not in _CLEAN_ENDS


def _has_leftovers(subscription: SubscriptionRecord) -> bool:
    return subscription.parked + subscription.unprocessed > 0


def _program_line(program: ProgramRecord) -> str:
    end = "could not be stopped"
    if program.exit_code is not None:
        when = "after the lab's SIGTERM" if program.stopped else "by itself"
        end = f"ended {when} with {how_it_ended(program.exit_code)}"
    mark = "WARNING: " if _stopped_badly(program) else ""
    return f"{mark}The program `{program.command}` {end}. Its log is {program.log}"


def _subscription_line(each: SubscriptionRecord) -> str:
    mark = "WARNING: " if _has_leftovers(each) else ""
    why = f" The first was parked for: {each.reason}" if each.reason else ""
    return (
        f"{mark}The subscription {each.name!r} of the store {each.store} has {each.parked:,} parked and "
        f"{each.unprocessed:,} unprocessed events.{why}"
    )


def describe_replacements(report: Report) -> str:
    """Return one sentence that says how many nodes were replaced, and under which conditions."""
    done = report.replacements
    if not done:
        return "no node was replaced"
    copied = sum(each.copied for each in done)
    later = sum(each.later_leader for each in done)
    return (
        f"{len(done)} nodes replaced: {sum(each.old == each.new for each in done)} under the old name, "
        f"{len(done) - copied} from the whole log, {copied} from a copy of the databases"
        + (f", {later} under a leader that joined later" if later else "")
    )


def fields(report: Report) -> dict[str, Any]:
    """Return the report's fields for JSON output."""
    value: dict[str, Any] = msgspec.to_builtins(report)
    return {"ok": not report.violations} | value
