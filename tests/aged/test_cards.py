"""The procedures of the manual for cards that are copied or moved, and for boards that are destroyed."""

from __future__ import annotations

import pytest

from tests.support.aged.boards import NotYet, expect, replace_directory
from tests.support.aged.checks import check, check_outsiders, lead, settle
from tests.support.waiting import anything, eventually_sync


def until_reported(cluster, board, text):
    """Wait until `shoal cluster status`, asked at `board`, prints `text`."""

    def attempt():
        output = cluster.run("cluster status", at=board).stdout
        expect(text in output, output)

    eventually_sync(attempt, anything, ignoring=NotYet)


@pytest.mark.soak(reason="about 40 s of CPU time on a slow machine")
def test_a_copied_card_is_reported_renamed_and_added(cluster):
    original, copy = cluster["board-3"], cluster.blank_board("board-5")
    original.stop()
    copy.insert(original.card)
    cluster.start(original)
    settle(cluster)
    cluster.start(copy, trusted=False)
    until_reported(cluster, cluster["board-4"], "shoal ca rename")
    cluster.write()
    copy.stop()
    cluster.shoal(f"ca rename board-5 --to {copy.tls} --data-dir {copy.data} --host {copy.host}")
    cluster.add(copy)
    check(cluster)
    check_outsiders(cluster)


@pytest.mark.soak(reason="about 40 s of CPU time on a slow machine")
def test_an_old_copy_from_before_a_replacement_is_put_back(cluster):
    board = cluster["board-3"]
    board.stop()
    replace_directory(cluster.home / "image", board.card)
    cluster.start(board)
    cluster.add(cluster.new_board("board-5"))
    lead(cluster, "board-5")
    cluster.remove("board-4")
    token = cluster.create_token(board, "consume")
    cluster.shoal(f"tokens revoke {token['id']} --data-dir {board.data}")
    cluster.note_revoked(token)
    cluster.write_much()
    check(cluster)
    board.kill()
    board.insert(cluster.home / "image")
    cluster.start(board)
    check(cluster)
    assert "lacks entries that it had acknowledged" in board.log
    check_outsiders(cluster)


def test_the_former_card_of_a_member_that_got_a_new_one_stays_out(cluster):
    board, former = cluster["board-3"], cluster.blank_board("board-3")
    cluster.boards.insert(0, cluster.boards.pop())
    former.name = "the former board-3"
    board.stop()
    former.insert(board.card)
    board.wipe()
    cluster.add(board)
    check(cluster)
    cluster.shoal(f"ca issue board-3 --host {former.host} --to {former.tls}")
    cluster.start(former)
    until_reported(cluster, cluster["board-4"], f"a second node named board-3, at {former.peer}")
    former.stop()
    cluster.removed.append(former)
    check_outsiders(cluster)


def test_a_card_in_another_board_waits_until_it_is_accepted(cluster):
    old = cluster["board-3"]
    old.kill()
    cluster.write_much()
    new = cluster.blank_board("board-3")
    new.insert(old.card)
    cluster.shoal(f"ca issue board-3 --host {new.host} --to {new.tls}")
    cluster.start(new)
    until_reported(cluster, cluster["board-2"], "shoal cluster accept board-3")
    assert cluster.view(new)["last_index"] < cluster.view(cluster["board-4"])["commit_index"]
    for _ in range(2):
        cluster.shoal("cluster accept board-3", at=cluster["board-2"])
    check(cluster)
    check_outsiders(cluster)


def test_a_moved_card_that_missed_a_replacement_is_accepted_at_the_new_member(cluster):
    old = cluster["board-3"]
    old.kill()
    cluster.add(cluster.new_board("board-5"))
    lead(cluster, "board-5")
    new = cluster.blank_board("board-3")
    new.insert(old.card)
    cluster.shoal(f"ca issue board-3 --host {new.host} --to {new.tls}")
    cluster.start(new)
    until_reported(cluster, cluster["board-5"], "shoal cluster accept board-3")
    cluster.shoal("cluster accept board-3", at=cluster["board-5"])
    check(cluster)


def test_one_survivor_recovers_and_the_others_are_added_again(cluster):
    survivor = cluster["board-2"]
    assert "no recovery is needed" in cluster.refused("cluster recover --confirm board-2@reef", at=survivor)
    check(cluster)
    for name in ("board-3", "board-4"):
        cluster[name].kill()
        del cluster.roles[name]
    until_reported(cluster, survivor, "no quorum")
    eventually_sync(
        lambda: expect(cluster.view(survivor)["leader"] is None, "the survivor still has a leader"),
        anything,
        ignoring=NotYet,
    )
    cluster.shoal("cluster recover", at=survivor, typed="board-2@reef\n")
    check(cluster)
    cluster["board-4"].wipe()
    cluster.add(cluster["board-4"])
    lead(cluster, "board-4")
    cluster.add(cluster.new_board("board-5"))
    check(cluster)
    cluster.removed.append(cluster["board-3"])
    check_outsiders(cluster)


def test_a_survivor_recovers_while_the_removed_founder_still_runs(cluster):
    survivor = cluster["board-4"]
    cluster.start(cluster["board-1"])
    for name in ("board-2", "board-3"):
        cluster[name].kill()
        del cluster.roles[name]
    until_reported(cluster, survivor, "no quorum")
    eventually_sync(
        lambda: expect(cluster.view(survivor)["leader"] is None, "the survivor still has a leader"),
        anything,
        ignoring=NotYet,
    )
    cluster.shoal("cluster recover --confirm board-4@reef", at=survivor)
    check(cluster)
