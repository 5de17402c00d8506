"""Each check of the ordered consumer fails on a history that breaks its promise, and passes what the manual allows."""

from __future__ import annotations

import pytest

from shoal_host.lab.recorder import FaultRecord, Recorder, RunRecord, read_lines
from shoal_host.lab.report import evaluate, fields, verdict
from shoal_host.lab.round_checks import check_round
from shoal_host.lab.round_counts import RoundCounts, count_rounds, describe_rounds
from shoal_host.lab.rounds import HandlerCall, LossRecord, RoundRecord, StreamHistory


def round_of(calls: str, appended: int, *, first_version=0, **more) -> RoundRecord:
    """Return a round with one stream. In `calls`, `1!` fails at version 1, and `3/2` gets 3 while 2 is the first."""
    made = []
    for word in calls.split():
        version, _, first = word.rstrip("!").partition("/")
        made.append(HandlerCall(int(version), word.endswith("!"), int(first or 0)))
    stream = StreamHistory(appended, made, first_version)
    return RoundRecord("r", {"s": stream}, begin_us=10, end_us=20, **more)


def parked(count: int, subscription="r", stream_id="s") -> LossRecord:
    return LossRecord(subscription, stream_id, parked=count)


def fault(kind: str, begin_us: int) -> FaultRecord:
    return FaultRecord(kind, "n1", (kind,), begin_us, begin_us + 1, begin_us + 2)


FULL = [fault("full-disk", 15)]


@pytest.mark.parametrize("calls", ["0 1 2", "0 1! 1! 1 2", "0 1 2 0 1 2", "0 1 0! 2"])
def test_retries_and_repeats_are_allowed(calls) -> None:
    assert check_round(round_of(calls, 3, first_version=2), [], []) == []


@pytest.mark.parametrize("recorded", [2, 4])
def test_a_full_disk_may_take_events_if_that_is_recorded(recorded) -> None:
    assert check_round(round_of("0 1! 3/3", 4, first_version=3), [parked(recorded)], FULL) == []


@pytest.mark.parametrize("calls", ["0 2 1", "0 1! 2 1", "0 1! 2! 1 2", "0 1! 2/1 1"])
def test_an_event_must_not_pass_a_stored_one(calls) -> None:
    (found,) = check_round(round_of(calls, 3), [], [])
    assert "version 2 arrived at 0.0 s, while version 1 was stored and unprocessed" in found


def test_a_later_removal_does_not_excuse_passing_an_event() -> None:
    (found,) = check_round(round_of("0! 2/1", 3, first_version=2), [parked(2)], FULL)
    assert "while version 1 was stored" in found


def test_a_removed_event_must_not_arrive_after_a_later_one() -> None:
    (found,) = check_round(round_of("0! 1/1 0", 2, first_version=1), [], [])
    assert "version 0 arrived at 0.0 s, after version 1 was processed, and is no repeat" in found


@pytest.mark.parametrize(
    ("calls", "words"), [("0 1!", "2 between the versions 1 and 2"), ("0 1", "version 2")]
)
def test_a_stored_event_must_be_processed_whatever_is_recorded(calls, words) -> None:
    (found,) = check_round(round_of(calls, 3, first_version=1), [parked(5)], [])
    assert found.endswith(f"still stored were never processed: {words}")


@pytest.mark.parametrize(
    "losses", [[], [parked(1)], [parked(2, subscription="x")], [parked(2, stream_id="x")]]
)
def test_each_loss_must_be_recorded(losses) -> None:
    (found,) = check_round(round_of("0! 2/2", 3, first_version=2), losses, FULL)
    assert "but more were removed unprocessed: 2 between the versions 0 and 1" in found


@pytest.mark.parametrize(("records", "violations"), [(9, 1), (10, 0)])
def test_a_crash_may_lose_the_record_of_a_loss_only_after_the_tenth(records, violations) -> None:
    others = [parked(1, stream_id="x")] * records
    assert len(check_round(round_of("0! 1/1", 2, first_version=1), others, FULL)) == violations


@pytest.mark.parametrize("calls", ["0 2/2 3", "0 1! 1! 2/2 3"], ids=["healthy", "parked"])
def test_an_event_must_not_be_lost_even_with_a_record(calls) -> None:
    (found,) = check_round(round_of(calls, 4, first_version=2), [parked(1)], [])
    assert found.endswith("removed before they were processed: version 1")


@pytest.mark.parametrize(
    ("during", "loss", "violations"),
    [
        (fault("full-disk", 15), LossRecord("r", "s", 1, 1), 0),
        (fault("full-disk", 5), LossRecord("r", "s", 1, 1), 1),
        (fault("full-disk", 25), LossRecord("r", "s", 1, 1), 1),
        (fault("kill", 15), LossRecord("r", "s", 1, 1), 1),
    ],
)
def test_only_a_full_disk_excuses_a_recorded_loss(during, loss, violations) -> None:
    assert len(check_round(round_of("0 2/2", 3, first_version=2), [loss], [during])) == violations


@pytest.mark.parametrize(
    ("left", "words"), [({"parked": 1}, "1 parked and 0"), ({"lag": 2}, "2 unprocessed")]
)
def test_nothing_may_be_left_after_the_last_replay(left, words) -> None:
    (found,) = check_round(round_of("0", 1, **left), [], [])
    assert words in found


def test_a_record_gives_its_total_only_if_the_other_fields_do_not() -> None:
    assert LossRecord("r", "s", 3, 5, parked=1).total == 4
    assert LossRecord("r", "s", 3, 5, parked=1, events=2).total == 2


def test_what_was_exercised_is_counted() -> None:
    record = round_of("0 0 1! 1! 3/3", 4, first_version=3, seen_parked=2, replays=1, scavenged=2, held=5)
    counts = count_rounds([record, record], [parked(2), parked(3)])
    assert counts == RoundCounts(
        rounds=2,
        events=8,
        failures=4,
        repeats=2,
        seen_parked=4,
        replays=2,
        removed=6,
        scavenged=4,
        held=10,
        lost=4,
        recorded=5,
    )
    assert "met no" not in " ".join(describe_rounds(counts))


def test_a_run_that_exercised_nothing_says_so() -> None:
    said = describe_rounds(count_rounds([round_of("0", 1)], []))
    assert "met no failure and no replay and no removal and no scavenge that was held back" in said[-1]


def test_a_history_file_is_checked_again_with_its_rounds(tmp_path) -> None:
    with Recorder(tmp_path / "h") as recorder:
        for line in (RunRecord(7, 1, 10, (), ""), round_of("0! 2/2", 3, first_version=2), parked(1)):
            recorder.add(line)
    assert read_lines(tmp_path / "h") == recorder.lines
    report = evaluate(recorder.lines)
    assert "$retention records 1 lost events" in report.violations[-1]
    assert fields(report)["ordered"]["lost"] == 2
    assert "an ordered consumer" in " ".join(verdict(report))


def test_a_history_without_rounds_claims_no_check_of_them() -> None:
    report = evaluate([RunRecord(7, 1, 10, (), "")])
    assert report.ordered is None
    assert "an ordered consumer" not in " ".join(verdict(report))
