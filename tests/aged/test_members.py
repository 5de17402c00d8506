"""The procedures of docs/reference/cluster.md that add, replace and remove members."""

from __future__ import annotations

import pytest

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from tests.support.aged.boards import NotYet, expect
from tests.support.aged.checks import check, check_advice, check_outsiders, lead, settle
from tests.support.waiting import anything, eventually_sync


@pytest.mark.aged("complete")
def test_a_lost_board_is_replaced_under_a_new_name(cluster):
    cluster["board-3"].kill()
    check(cluster)
    cluster.add(cluster.new_board("board-5"))
    check(cluster)
    cluster.remove("board-3")
    lead(cluster, "board-5")
    check_outsiders(cluster)


def test_a_board_with_a_new_card_is_added_under_its_old_name(cluster):
    board = cluster["board-3"]
    board.kill()
    board.wipe()
    cluster.renew_key("board-3")
    cluster.add(board)
    check(cluster)
    lead(cluster, "board-3")
    check_outsiders(cluster)


def test_the_leader_is_wiped_and_added_with_the_same_key(cluster):
    board = cluster["board-4"]
    board.kill()
    board.wipe()
    cluster.add(board)
    check(cluster)
    check_outsiders(cluster)


def test_the_removed_founder_is_refused_with_its_data_and_added_without_it(cluster):
    founder = cluster.removed.pop()
    founder.release = None  # It missed the upgrade, and could not follow the present leader.
    (founder.card / "log").unlink()  # It may have logged its removal, which was true of its former data.
    cluster.start(founder)
    assert "only an empty node can be added" in cluster.refused("cluster add board-1")
    founder.stop()
    founder.wipe()
    cluster.add(founder)
    check(cluster)
    lead(cluster, "board-1")
    check_outsiders(cluster)


@pytest.mark.soak(reason="about 70 s of CPU time on a slow machine")
def test_a_witness_replaces_a_member_and_lets_the_leader_fail(cluster):
    cluster.add(cluster.new_board("board-5"), "witness")
    check(cluster)
    cluster.remove("board-3")
    lead(cluster, "board-4")
    cluster["board-4"].kill()
    cluster.write_much()
    check(cluster)
    cluster.start(cluster["board-4"])
    cluster["board-5"].stop()
    cluster.start(cluster["board-5"])
    check(cluster)
    cluster.add(cluster.new_board("board-6"))
    settle(cluster)
    cluster.remove("board-5")
    check_outsiders(cluster)


def test_a_learner_is_added_by_its_address_restarted_and_promoted(cluster):
    board = cluster.new_board("board-5")
    cluster.start(board)
    cluster.shoal(f"cluster add {board.peer} --role learner", at=cluster["board-2"])
    cluster.roles["board-5"] = "learner"
    check(cluster)
    board.stop()
    cluster.write_much()
    cluster.start(board)
    check(cluster)
    for _ in range(2):
        cluster.shoal("cluster promote board-5")
    cluster.roles["board-5"] = "voter"
    check_outsiders(cluster)


@pytest.mark.soak(reason="about 35 s of CPU time on a slow machine")
def test_a_new_node_loses_its_power_while_it_catches_up_and_the_leader_changes(cluster):
    board = cluster.new_board("board-5")
    cluster.start(board)
    with cluster.launch("cluster add board-5") as adding:
        eventually_sync(lambda: cluster.view(board)["last_index"] or "copying" in board.log)
        board.kill()
        assert adding.wait() == 0, adding.stderr.read()
    cluster.shoal("cluster transfer-leader board-2")
    cluster.write_much()
    cluster.roles["board-5"] = "voter"
    cluster.start(board)
    check(cluster)
    check_outsiders(cluster)


@pytest.mark.soak(reason="about 50 s of CPU time on a slow machine")
def test_two_nodes_are_added_at_once_and_repeated_steps_change_nothing(cluster):
    boards = [cluster.new_board(name) for name in ("board-5", "board-6")]
    cluster.start(*boards)
    with cluster.launch("cluster add board-5") as first, cluster.launch("cluster add board-6") as second:
        assert (first.wait(), second.wait()) == (0, 0), first.stderr.read() + second.stderr.read()
    cluster.roles |= {"board-5": "voter", "board-6": "voter"}
    assert "in the cluster already" in cluster.refused("cluster add board-5")
    assert "is not a member" in cluster.refused("cluster remove board-1")
    check(cluster)
    check_outsiders(cluster)


def test_each_member_leads_and_the_leader_is_removed(cluster):
    for name in ("board-2", "board-3"):
        lead(cluster, name)
        check(cluster)
    cluster.add(cluster.new_board("board-5"))
    lead(cluster, "board-4")
    cluster.remove("board-4")
    check(cluster)
    check_outsiders(cluster)


def test_a_member_returns_after_all_the_others_were_replaced(cluster):
    cluster["board-3"].stop()
    for name in ("board-5", "board-6"):
        cluster.add(cluster.new_board(name))
        settle(cluster)
    cluster.remove("board-2")
    cluster.remove("board-4")
    cluster.write_much()
    check(cluster)
    cluster.start(cluster["board-3"])
    check(cluster)
    lead(cluster, "board-3")
    check_outsiders(cluster)


@pytest.mark.soak(reason="about 40 s of CPU time on a slow machine")
def test_a_member_returns_after_the_leader_got_a_new_card(cluster):
    cluster.add(cluster.new_board("board-5"))
    settle(cluster)
    cluster.add(cluster.new_board("board-6"))
    settle(cluster)
    cluster["board-3"].stop()
    cluster["board-4"].stop()
    cluster["board-4"].wipe()
    cluster.add(cluster["board-4"])
    lead(cluster, "board-4")
    cluster.write_much()
    cluster.start(cluster["board-3"])
    check(cluster)
    check_outsiders(cluster)


def test_a_member_that_missed_a_replacement_is_needed_to_elect_the_next_leader(cluster):
    cluster["board-3"].stop()
    cluster.add(cluster.new_board("board-5"))
    settle(cluster)
    cluster.remove("board-2")
    cluster.write_much()
    cluster["board-4"].kill()
    cluster.start(cluster["board-3"])
    check(cluster)


@pytest.mark.soak(reason="about 35 s of CPU time on a slow machine")
def test_a_member_that_was_removed_while_it_was_off_is_told_so_and_added_again(cluster):
    board = cluster["board-3"]
    board.stop()
    cluster.add(cluster.new_board("board-5"))
    settle(cluster)
    cluster.remove("board-3")
    cluster.start(board)
    eventually_sync(
        lambda: expect(cluster.view(board)["removed"], cluster.view(board)), anything, ignoring=NotYet
    )
    check_advice(cluster)
    board.stop()
    board.wipe()
    cluster.removed.remove(board)
    cluster.add(board)
    check(cluster)
    check_outsiders(cluster)


def test_the_cluster_shrinks_to_one_node_and_grows_again(cluster):
    cluster.remove("board-4")
    cluster.remove("board-2")
    check(cluster)
    for name in ("board-5", "board-6"):
        cluster.add(cluster.new_board(name))
    check(cluster)
    check_outsiders(cluster)


def test_the_events_of_a_single_node_are_adopted(cluster):
    board = cluster.new_board("board-5")
    with shoal.sync.open("main", board.data) as store:
        for version in range(30):
            cluster.events["shed", version] = text = f"reading {version}"
            store.streams.append("shed", ANY_VERSION, [NewEvent("noted", {"text": text})])
        store.snapshots.save("shed", 9, {"of": "shed"})
        cluster.snapshots["shed"] = 9
    with cluster.launch(f"cluster add board-5 --adopt {board.data}") as adopting:
        try:
            assert any("waiting for you to start" in line for line in adopting.stderr)
            cluster.start(board)
            assert adopting.wait(60) == 0, adopting.stderr.read()
        finally:
            adopting.kill()
    cluster.roles["board-5"] = "voter"
    check(cluster)
    check_outsiders(cluster)


def test_adopting_the_removed_founder_brings_back_no_event_that_retention_has_removed(cluster):
    founder = cluster.removed.pop()
    founder.release = None  # It missed the upgrade, and could not follow the present leader.
    (founder.card / "log").unlink()  # It may have logged its removal, which was true of its former data.
    with cluster.launch(f"cluster add board-1 --adopt {founder.data}") as adopting:
        try:
            lines = []
            for line in adopting.stderr:
                lines.append(line)
                if "waiting for you to start" in line:
                    break
            assert "waiting for you to start" in lines[-1], lines
            cluster.start(founder)
            assert adopting.wait(60) == 0, adopting.stderr.read()
        finally:
            adopting.kill()
    cluster.roles["board-1"] = "voter"
    check(cluster)
