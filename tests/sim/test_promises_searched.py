"""Every sequence of steps on one subscription, within bounds, keeps the promises of the manual."""

from __future__ import annotations

import pytest

from tests.support.promises.apart import apart
from tests.support.promises.mutants import MUTANTS, broken_by
from tests.support.promises.search import APPENDED, FAILED_TWICE, QUICK, Report, search
from tests.support.promises.world import DELAY_MS, Setting

PARKED = (*APPENDED, "pull: x 1", "park: x")
REPLAYED = (*PARKED, "replay")
DEEP_STATES = 10_000
LEAST_STATES = {"position": 4, "head": 5, "parked": 3, "absence": 4, "projection": 4, "classes": 4}
"""The quick searches that have few states. A removal that is refused leads to no new one."""


def _require_kept(report: Report, least_states: int) -> None:
    print(f"{report.states} states")  # noqa: T201 - for `pytest -s`
    assert not report.broken, "\n\n".join(report.broken.values())
    # Too few states would mean that the search mistakes different ones for the same.
    assert report.states >= least_states


@pytest.mark.parametrize("name", QUICK)
def test_one_disturbance_at_any_moment_keeps_the_promises(name: str) -> None:
    setting, kinds, start = QUICK[name]
    _require_kept(apart(search, setting, 1, kinds, start=start), LEAST_STATES.get(name, 25))


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_quick_searches_find_a_deliberate_fault(mutant: str) -> None:
    assert apart(broken_by, mutant)


@pytest.mark.slow
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize(("consumers", "disturbances"), [("xy", 1), ("x", 2)])
def test_all_sequences_keep_the_promises(consumers: str, disturbances: int) -> None:
    _require_kept(apart(search, Setting(consumers), disturbances), 1_500)


@pytest.mark.slow
@pytest.mark.parametrize("start", [PARKED, REPLAYED], ids=["parked", "replayed"])
@pytest.mark.parametrize(
    "setting",
    [Setting(lazy=True), Setting(tiny=True), Setting(tiny=True, ordered=False)],
    ids=["lazy", "tiny", "unordered"],
)
def test_all_sequences_after_a_parked_event_keep_the_promises(
    setting: Setting, start: tuple[str, ...]
) -> None:
    _require_kept(apart(search, setting, 1, start=start), 40)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "start"),
    [
        (Setting(endless=True, outage="retry", tiny=True), (*FAILED_TWICE, "append", "append")),
        (Setting(endless=True, outage="timeout", lazy=True), (*FAILED_TWICE, "append", "append")),
        (Setting(outage="retry", ordered=False, tiny=True), (*APPENDED, "pull: x 3", "retry: x")),
    ],
    ids=["endless", "timeouts", "limited"],
)
def test_all_sequences_make_progress_while_a_stream_keeps_failing(
    setting: Setting, start: tuple[str, ...]
) -> None:
    _require_kept(apart(search, setting, 1, start=start), 100)


@pytest.mark.slow
def test_leases_that_are_extended_across_a_change_of_leader_end_in_a_redelivery() -> None:
    start = ("append", "append", "pull: x 2", "failover", "extend: x")
    _require_kept(apart(search, Setting("xy", "aa", tiny=True), 1, ("timeout",), start=start), 30)


@pytest.mark.slow
def test_events_that_have_waited_too_long_are_lost_with_a_record() -> None:
    setting = Setting(events="aaba", hold_ms=DELAY_MS // 2, tiny=True)
    start = ("append", "append", "pull: x 1", "timeout")
    _require_kept(apart(search, setting, 1, ("scavenge", "retention"), start=start), 40)


@pytest.mark.slow
def test_projections_and_snapshots_keep_their_events_in_all_sequences() -> None:
    kinds = ("save", "report", "scavenge", "retention", "force")
    _require_kept(apart(search, Setting(events="aaa"), 3, kinds, start=("append",), most_states=1_500), 1_000)


@pytest.mark.slow
def test_a_replay_under_a_new_leader_grants_fresh_retries() -> None:
    start = ("append", "pull: x 1", "park: x", "replay", "failover", "pull: x 1", "retry: x", "timeout")
    _require_kept(apart(search, Setting(events="a"), 2, ("replay", "retry"), start=start), 5)


@pytest.mark.parametrize(
    "refused", [("failed write", "park: x"), ("failed write", "retry: x")], ids=["parked", "last retry"]
)
def test_an_acknowledged_range_leaves_out_an_event_whose_parking_was_not_stored(refused) -> None:
    failed_once = ("pull: x 1", "retry: x", "timeout") if "retry: x" in refused else ()
    start = (*APPENDED, *failed_once, "pull: x 3", *refused, "through: x")
    _require_kept(apart(search, Setting(), 0, start=start, most_states=1), 1)


def test_a_replay_that_a_new_leader_inherits_is_not_left_parked_by_a_lazy_acknowledgement() -> None:
    start = (*APPENDED, "pull: x 3", "ack: x", "ack: x", "park: x", "replay", "failover")
    _require_kept(apart(search, Setting(lazy=True), 0, start=start, most_states=1), 1)


@pytest.mark.rare
@pytest.mark.timeout(0)
@pytest.mark.parametrize(
    "setting",
    [
        Setting("xy"),
        Setting(tiny=True),
        Setting(lazy=True),
        Setting("xy", ordered=False, tiny=True),
        Setting(tiny=True, endless=True, outage="retry"),
    ],
    ids=["two", "tiny", "lazy", "unordered", "endless"],
)
def test_deeper_sequences_keep_the_promises(setting: Setting) -> None:
    report = apart(search, setting, 4, start=APPENDED, most_states=DEEP_STATES)
    _require_kept(report, DEEP_STATES)
