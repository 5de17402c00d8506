"""The procedures of docs/operate/upgrading.md."""

from __future__ import annotations

import pytest

from tests.support.aged.checks import check, check_outsiders, lead, settle
from tests.support.aged.past import install

pytestmark = pytest.mark.aged(kinds=("to-be-upgraded",))


@pytest.mark.soak(reason="about 45 s of CPU time on a slow machine")
def test_a_rolling_update_is_taken_back_after_a_node_was_replaced(cluster):
    previous = cluster["board-4"].release
    for name in ("board-2", "board-4", "board-3"):
        install(cluster, None, name)
        check(cluster)
    cluster.add(cluster.new_board("board-5"))
    settle(cluster)
    cluster.remove("board-3")
    for name in ("board-5", "board-2", "board-4"):
        install(cluster, previous, name)
        check(cluster)
    check_outsiders(cluster)


def test_a_node_of_the_new_release_is_added_while_the_previous_release_leads(cluster):
    install(cluster, None, "board-2")
    lead(cluster, "board-4")
    cluster.add(cluster.new_board("board-5"))
    check(cluster)
    check_outsiders(cluster)


def test_the_previous_release_starts_on_the_backup_from_before_the_confirmation(cluster):
    previous = cluster["board-4"].release
    install(cluster, None, "board-2", "board-3", "board-4")
    cluster.shoal("backup before-confirming.shoal")
    before = dict(cluster.events)
    assert "is at feature level" in cluster.shoal("cluster confirm --yes")
    assert "nothing to confirm" in cluster.shoal("cluster confirm --yes")
    cluster.add(cluster.new_board("board-5"))
    check(cluster)
    check_outsiders(cluster)
    board = cluster.new_board("board-6")
    board.release, cluster.events = previous, before
    cluster.restore("before-confirming.shoal", board)
    check(cluster)
