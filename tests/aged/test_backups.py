"""The procedures of docs/operate/backup.md for backups."""

from __future__ import annotations

from tests.support.aged.checks import check, check_outsiders, lead, settle


def test_each_kind_of_member_makes_a_backup_that_continues_the_others(cluster):
    cluster.shoal("backup 0.shoal", at=cluster["board-4"])
    cluster.add(cluster.new_board("board-5"), "learner")
    cluster.add(cluster.new_board("board-6"), "witness")
    cluster.add(cluster.new_board("board-7"))
    settle(cluster)
    assert "Ask board-2" in cluster.refused("backup none.shoal", at=cluster["board-6"])
    sources = [("board-2", ""), ("board-5", ""), ("board-5", "--local"), ("board-7", "--local")]
    for number, (name, options) in enumerate(sources, 1):
        cluster.write()
        settle(cluster)
        cluster.shoal(f"backup {number}.shoal --after {number - 1}.shoal {options}", at=cluster[name])
    cluster.shoal(f"backup other.shoal --url {cluster['board-6'].url} --url {cluster['board-2'].url}")
    files = " ".join(f"{number}.shoal" for number in range(len(sources) + 1))
    cluster.restore(files, cluster.new_board("board-8"))
    check(cluster)


def test_the_last_survivor_makes_a_backup_from_which_a_cluster_grows_again(cluster):
    check(cluster)
    cluster["board-3"].kill()
    cluster["board-4"].kill()
    cluster.shoal("backup last.shoal --local")
    cluster.removed += [cluster["board-2"]]
    cluster.restore("last.shoal", cluster.new_board("board-5"))
    check(cluster)
    cluster["board-3"].wipe()
    cluster.add(cluster["board-3"])
    lead(cluster, "board-3")
    cluster.add(cluster.new_board("board-6"))
    check(cluster)
    check_outsiders(cluster)


def test_the_data_of_each_stopped_member_is_verified(cluster):
    cluster.add(cluster.new_board("board-5"))
    cluster.add(cluster.new_board("board-6"), "witness")
    check(cluster)
    for board in cluster.running:
        board.stop()
        cluster.shoal(f"verify --data-dir {board.data}")
