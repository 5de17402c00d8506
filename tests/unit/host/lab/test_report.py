"""Tests that the lab's report counts the operations during each fault, and that an inconclusive run fails."""

from __future__ import annotations

import pytest

from shoal.errors import ConfigError
from shoal_host.lab.recorder import (
    FaultRecord,
    FinalEventRecord,
    OperationRecord,
    ProgramRecord,
    Recorder,
    RunRecord,
    SubscriptionRecord,
    ViolationRecord,
    read_lines,
)
from shoal_host.lab.report import describe_programs, evaluate, fields, has_acknowledged, verdict
from tests.support.fixtures.histories import append, conflict, read_all, stored

SECOND = 1_000_000


def lines(nodes=3, faults=("kill",), *, acks_s=(1, 2, 4, 7), stays=((3, 5, 8),)):
    """Returns the records of a lab run, with one append acknowledged at each time in `acks_s`.

    `stays` lists the faults, each as (start, end, end of recovery) in seconds.
    """
    events = [(f"e{n}", n, n + 1) for n in range(len(acks_s))]
    appends = [
        append(n, round((at - 0.5) * SECOND), round(at * SECOND), events[n]) for n, at in enumerate(acks_s)
    ]
    return [
        RunRecord(7, nodes, 10, tuple(faults), "proxies"),
        FaultRecord("none", "", ("none",), 0, 3 * SECOND, 3 * SECOND),
        *(FaultRecord("kill", "n1", ("kill",), *(at * SECOND for at in stay)) for stay in stays),
        *map(OperationRecord, appends),
        *map(FinalEventRecord, stored(*events)),
    ]


def test_operations_are_counted_by_the_fault_that_was_active() -> None:
    report = evaluate(lines(), elections=2, history="h")
    none, kill = report.faults
    assert (none.fault, none.times, none.operations, none.acked) == ("none", 1, 2, 2)
    assert (kill.fault, kill.times, kill.operations, kill.acked, kill.acked_during) == ("kill", 1, 2, 2, 1)
    assert report.violations == []
    assert (report.operations, report.acked, report.events) == (4, 4, 4)
    assert (report.seed, report.nodes, report.elections) == (7, 3, 2)


def test_only_an_append_that_was_acknowledged_since_a_time_lets_the_next_fault_begin() -> None:
    assert has_acknowledged(lines(acks_s=(1, 4)), 3 * SECOND)
    assert not has_acknowledged(lines(acks_s=(1, 2)), 3 * SECOND)
    assert not has_acknowledged(lines(acks_s=()), 0)


def test_the_verdict_has_the_real_duration_and_the_longest_outage_even_under_two_faults() -> None:
    both = FaultRecord("kill and cut", "n1 n2", ("kill", "cut"), 8 * SECOND, 20 * SECOND, 31 * SECOND)
    said = verdict(evaluate([*lines(acks_s=(1, 2, 4, 7, 9, 30)), both]))
    assert said[0] == "Passed: no violations in 31 s, with 2 faults on 3 nodes."
    assert (
        said[-1]
        == "The longest outage was 21.0 s without an acknowledged append, during kill and cut at n1 n2."
    )


def test_an_outage_that_begins_with_a_fault_is_not_charged_to_the_time_before() -> None:
    assert evaluate(lines(acks_s=(1, 2, 7))).longest_outage_at == "kill at n1"


def test_the_verdict_claims_only_the_checks_that_were_made() -> None:
    def said(*more, **parameters) -> str:
        run = RunRecord(7, 3, 10, ("kill",), "proxies", **parameters)
        return " ".join(verdict(evaluate([run, *lines()[1:], *more])))

    assert "consumers" not in said()
    assert "consumers (loop) keep running" in said(consumers=("loop",))
    assert "`true` avoids ending with an error" in said(programs=("true",))
    assert "The lab checked" not in said(ViolationRecord("no leader", fatal=True))


def test_appends_may_wait_for_the_whole_fault_of_nats_servers() -> None:
    outage = FaultRecord(
        "nats-kill-all", "s1 s2 s3", ("nats-kill-all",), 3 * SECOND, 14 * SECOND, 16 * SECOND
    )
    assert evaluate([*lines(faults=outage.kinds, acks_s=(1, 2, 15), stays=()), outage]).violations == []
    assert evaluate([*lines(faults=outage.kinds, acks_s=(1, 2, 17), stays=()), outage]).violations


def test_the_longest_gap_may_extend_beyond_the_fault() -> None:
    assert evaluate(lines()).faults[1].longest_gap_ms == 3000
    late = evaluate(lines(acks_s=(1, 2, 4, 12)))
    assert late.faults[1].longest_gap_ms == 8000
    never = evaluate(lines(acks_s=(1, 2)))
    assert never.faults[1].longest_gap_ms == 5000


@pytest.mark.parametrize(
    ("arguments", "what"),
    [
        ({"acks_s": (1, 2)}, "under kill there were 0 operations and 0 acknowledgements"),
        ({"acks_s": (1, 2, 15), "stays": ((3, 14, 16),)}, "during kill nothing was acknowledged"),
        ({"stays": ()}, "the fault kill was never injected"),
        ({"faults": ("kill", "pause")}, "the fault pause was never injected"),
    ],
)
def test_a_fault_without_traffic_is_a_failure(arguments, what) -> None:
    (violation,) = evaluate(lines(**arguments)).violations
    assert what in violation


def test_a_single_node_need_not_make_progress_while_it_is_down() -> None:
    assert evaluate(lines(nodes=1, acks_s=(1, 2, 15), stays=((3, 14, 16),))).violations == []


def test_a_fault_may_end_before_a_new_leader_is_elected() -> None:
    assert evaluate(lines(acks_s=(1, 2, 7))).violations == []


def test_simultaneous_faults_do_not_count_towards_the_longest_gap() -> None:
    two = FaultRecord("kill and cut", "n1 n2", ("kill", "cut"), 3 * SECOND, 5 * SECOND, 8 * SECOND)
    none, kill, cut = evaluate([*lines(faults=("kill", "cut"), stays=()), two]).faults
    assert none.longest_gap_ms > 0
    assert (kill.longest_gap_ms, cut.longest_gap_ms) == (0, 0)
    assert kill.stayed_ms == 2000


def test_violations_from_the_run_and_from_the_checkers_are_reported() -> None:
    run = [
        line for line in lines() if not (isinstance(line, FinalEventRecord) and line.event.event_id == "e3")
    ]
    died, lost = evaluate([*run, ViolationRecord("n2 ended by itself")]).violations
    assert died == "n2 ended by itself"
    assert "event e3" in lost
    assert not fields(evaluate([*run, ViolationRecord("x")]))["ok"]
    assert fields(evaluate(lines()))["ok"]


def test_an_aborted_run_reports_only_the_fatal_error() -> None:
    run = [line for line in lines(stays=()) if not isinstance(line, FinalEventRecord)]
    assert evaluate([*run, ViolationRecord("n1 is gone", fatal=True)]).violations == ["n1 is gone"]


def test_outcomes_are_counted_by_kind_and_error() -> None:
    more = [
        OperationRecord(conflict(10, 0, 1, -1)),
        OperationRecord(read_all(11, 0, 1, 0)),
        OperationRecord(read_all(12, 0, 1, 0)),
    ]
    assert evaluate([*lines(), *more]).outcomes == {
        "append: applied": 4,
        "read all: applied": 2,
        "append: not-applied, wrong-expected-version": 1,
    }


def test_lines_are_read_back_as_they_were_recorded(tmp_path) -> None:
    times = iter(range(10, 1000, 5))
    run = [*lines(), ViolationRecord("x")]
    with Recorder(tmp_path / "h", monotonic_ns=lambda: next(times) * 1000) as recorder:
        assert [recorder.now_us(), recorder.now_us()] == [5, 10]
        assert [recorder.number(), recorder.number()] == [1, 2]
        for line in run:
            recorder.add(line)
    assert read_lines(tmp_path / "h") == run == recorder.lines
    assert evaluate(read_lines(tmp_path / "h")) == evaluate(run)


@pytest.mark.parametrize("text", ["{", '{"line": "other"}', '{"line": "final", "event": 1}', "\xff"])
def test_a_file_that_is_not_a_history_is_refused(tmp_path, text) -> None:
    path = tmp_path / "h"
    path.write_bytes(b'{"line":"found","what":"x"}\n' + text.encode("latin-1") + b"\n")
    with pytest.raises(ConfigError, match="line 2 is not a history record"):
        read_lines(path)


@pytest.mark.parametrize(
    ("record", "words", "warns"),
    [
        (ProgramRecord("a", 143, stopped=True, log="a.log"), "exit code 143. Its log is a.log", False),
        (ProgramRecord("a", 0, stopped=False, log=""), "by itself with exit code 0", False),
        (ProgramRecord("a", 3, stopped=True, log=""), "SIGTERM with exit code 3", True),
        (ProgramRecord("a", -9, stopped=True, log=""), "signal 9", True),
        (SubscriptionRecord("main", "mails", 0, 0), "0 parked and 0 unprocessed", False),
        (SubscriptionRecord("main", "mails", 0, 4), "0 parked and 4 unprocessed", True),
        (SubscriptionRecord("main", "mails", 2, 0, "KeyError"), "parked for: KeyError", True),
    ],
)
def test_the_verdict_points_to_what_programs_have_left(record, words, warns) -> None:
    report = evaluate([*lines(), record])
    (line,) = describe_programs(report)
    assert words in line
    assert line.startswith("WARNING") == ("1 warning" in verdict(report)[0]) == warns
