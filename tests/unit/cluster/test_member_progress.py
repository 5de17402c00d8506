"""A member that catches up is a note while it advances, and a warning when it does not."""

from __future__ import annotations

from shoal.cluster.member_progress import LateMembers, MemberProgress
from shoal.observe.cluster_findings import is_down, of_members, of_quorum
from shoal_host.admin.diagnosis import margin_of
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


def test_only_a_member_that_is_late_and_does_not_gain_counts_as_stalled() -> None:
    late = LateMembers()
    for second in range(1, 60):
        commit = 1_000 + 10 * second
        matched = {"hangs": 1_000, "loses": 1_000 + 5 * second, "trails": commit - 30, "gains": 15 * second}
        late.tick(matched, commit, 1_000 * second)
        assert second > 30 or not late.stalled
    assert late.stalled.keys() == {"hangs", "loses"}
    late.tick({"hangs": commit}, commit, MINUTE_MS)
    assert not late.stalled


def test_a_stalled_voter_is_named_as_the_reason_why_no_node_may_fail() -> None:
    stalled = {"id": "c", "progress": MemberProgress(0).view(MINUTE_MS)}
    view = cluster_view(
        members=[{"id": "a"}, {"id": "b"}, stalled], quorum={"size": 2, "alive": 3, "margin": 0}
    )
    (finding,) = of_quorum(view)
    assert (finding.kind, finding.remedy) == ("no-margin", "repair c, which does not keep up with the leader")


def test_a_stalled_voter_with_a_full_disk_lowers_the_margin_only_once() -> None:
    members = [*({"id": name} for name in "abde"), {"id": "c", "progress": MemberProgress(0).view(MINUTE_MS)}]
    view = cluster_view(members=members, quorum={"size": 3, "alive": 5, "margin": 1})
    assert margin_of(view, [view, cluster_view(node_id="c", disk_full=True)]) == 1
