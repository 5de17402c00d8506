"""The owner follows the finding `history-forked` with real processes, and gets every missing event back."""

from __future__ import annotations

from functools import partial
from operator import ne

import pytest

from tests.support.processes.owner import Owner, roll_back, snapshot
from tests.support.processes.shoald import running
from tests.support.waiting import eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_the_events_of_the_survivor_return_to_the_cluster(tmp_path):
    with running(tmp_path, "a", "b", "c") as (survivor, *pair):
        for node in pair:
            node.kill()
            node.start(freezable=True)
        owner = Owner(tmp_path, pair)
        owner.problems([])
        owner.append("early")
        snapshot(pair)
        owner.append("lost-1", "lost-2", "lost-3")
        owner.problems([])
        survivor.kill()
        roll_back(pair)
        owner.problems(["member-down"])
        owner.append("new")
        survivor.start()
        (problem,) = owner.problems(["history-forked"])
        remove = owner.rescue(problem["do"])
        assert owner.marks() == ["early", "new", "lost-1", "lost-2", "lost-3"]
        owner.problems(["history-forked"])
        survivor.kill()
        owner.run(remove)
        owner.problems(["no-margin"])
        survivor.data_dir.rename(tmp_path / "aside")
        survivor.found_no_cluster()
        survivor.start()
        owner.run("shoal cluster add a")
        owner.problems([])


@pytest.mark.parametrize("keeper", ["the node", "another machine"])
def test_the_events_of_the_backups_return_to_a_single_node(tmp_path, keeper):
    (disk := tmp_path / "my stick").mkdir()
    (disk / "shoal-archive").touch()
    with running(tmp_path, "pi") as (node,):
        node.kill()
        node._command += ["--backup-dir", str(disk), "--backup-every", "1s"] * (keeper == "the node")
        node.start(freezable=True)
        owner = Owner(tmp_path, [node])

        def last_backup_at():
            return node.call("GET", "/v1/health").get("last_backup_at")

        def back_up():
            if keeper == "another machine":
                return owner.run("shoal backup 'my stick'")
            for _ in range(2):
                eventually_sync(last_backup_at, partial(ne, last_backup_at()))
            return None

        owner.append("early")
        back_up()
        snapshot([node])
        owner.append("lost")
        back_up()
        roll_back([node])
        owner.append("new")
        back_up()
        (problem,) = owner.problems(["history-forked"])
        accept = owner.rescue(problem["do"])
        assert owner.marks() == ["early", "new", "lost"]
        node.kill()
        node.start()
        owner.problems(["history-forked"])
        owner.run(accept)
        back_up()
        owner.problems([])
