"""A member that catches up is a note while it advances, and a warning when it does not."""

from __future__ import annotations

from shoal.cluster.member_progress import MemberProgress
from shoal.observe.cluster_findings import is_down, of_members
from tests.support.fakes.cluster_views import cluster_view, member_view

MINUTE_MS = 60_000


def said(progress: MemberProgress, now_ms: int) -> tuple[str, int]:
    member = {"id": "new", "role": "learner", "alive": True, "lag": 9_999, "progress": progress.view(now_ms)}
    (finding,) = of_members(cluster_view(members=[member]))
    return finding.level, finding.data["percent"]


def test_a_copy_may_take_long_and_be_interrupted_while_it_advances() -> None:
    progress = MemberProgress(0)
    for minute in range(1, 8):
        progress.begin_copy(500, minute * MINUTE_MS)
        progress.advance(minute * MINUTE_MS, minute / 8)
        progress.replicated(0, 500 * minute, minute * MINUTE_MS)
        assert said(progress, minute * MINUTE_MS) == ("info", 100 * minute // 8)
    assert said(progress, 8 * MINUTE_MS) == ("warning", 87)


def test_a_copy_that_keeps_starting_over_has_stalled() -> None:
    progress = MemberProgress(0)
    for _ in range(4):
        progress.begin_copy(500, 0)
        progress.advance(0, 0.5)
    assert said(progress, 0) == ("warning", 50)


def test_a_member_must_gain_on_the_leader_after_its_copy() -> None:
    progress = MemberProgress(0)
    progress.begin_copy(500, 0)
    progress.replicated(500, 4_500, 0)
    progress.replicated(2_500, 4_500, MINUTE_MS)
    assert said(progress, MINUTE_MS) == ("info", 50)
    progress.replicated(3_000, 9_000, 2 * MINUTE_MS)
    assert said(progress, 2 * MINUTE_MS) == ("warning", 50)


def test_only_the_switch_to_the_copy_excuses_an_unreachable_member() -> None:
    cases = [("check", 0), ("check", MINUTE_MS), ("copy", 0)]
    members = [
        member_view(alive=False, progress=MemberProgress(0, step).view(now_ms)) for step, now_ms in cases
    ]
    assert [*map(is_down, members)] == [False, True, True]
