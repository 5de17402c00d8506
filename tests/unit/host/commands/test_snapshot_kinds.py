"""`shoal snapshot` leaves the snapshots of programs alone."""

import asyncio
import shlex

import pytest

from tests.support.fixtures.cli import Shell


@pytest.fixture
def shoal():
    shell = Shell()
    shell("append", "a", "booked", "-", stdin='{"cents": 5}\n' * 5)
    return shell


def versions(shoal):
    return [each["version"] for each in shoal.json("snapshot", "list", "a")["snapshots"]]


@pytest.mark.parametrize("version", [(), ("2",), ("3",)])
@pytest.mark.parametrize("kept", ["5", "3"])
def test_a_programs_snapshot_is_displaced_only_by_force(shoal, version, kept):
    shoal("snapshot", "save", "a", "2", '{"cents": 15}')
    shoal("scavenge", "a", "--keep-versions", kept, "--yes")
    assert "--force" in shoal("snapshot", "save", "a", *version, code=2).stderr
    assert shoal.json("snapshot", "show", "a")["data"] == {"cents": 15}
    shoal("snapshot", "save", "a", *version, "--force")
    assert shoal.json("snapshot", "show", "a")["metadata"] == {"$kind": "aggregate"}


@pytest.mark.parametrize("state", ['{"cents": 5}', '{"cents": {"$sum": 1}}'])
def test_the_unmarked_snapshots_of_earlier_releases_are_continued(shoal, state):
    shoal("snapshot", "save", "a", "2", state)
    assert shoal("snapshot", "save", "a").stderr == ""
    assert versions(shoal) == [2, 4]


def test_a_snapshot_that_cannot_be_checked_gets_a_warning_whose_advice_undoes_the_command(shoal):
    shoal("snapshot", "save", "a", "2", '{"cents": 15}')
    shoal("scavenge", "a", "--keep-versions", "2", "--yes")
    assert "delete snapshot 4 again" in shoal("snapshot", "save", "a").stderr
    shoal("snapshot", "delete", "a", "4", "--force")
    assert "version 2 was kept" in shoal("snapshot", "delete", "a").stderr
    assert shoal("snapshot", "delete", "a", "2").stdout == "nothing was deleted\n"
    assert versions(shoal) == [2]


def test_an_import_does_not_fold_events_into_a_programs_state(shoal, tmp_path):
    asyncio.run(shoal.store.snapshots.save("a", 2, {"cents": 15}, {"$kind": "Account/1(cents)"}))
    shoal("snapshot", "save", "a", "2", "{}", code=2)
    shoal("snapshot", "save", "a", code=2)
    shoal("snapshot", "save", "a", "--force")
    shoal("scavenge", "a", "--keep-versions", "2", "--yes")
    shoal("export", file := str(tmp_path / "a.jsonl"))
    copy = Shell()
    copy("import", file)
    assert versions(copy) == [2]
    kept = copy.json("snapshot", "show", "a")
    assert (kept["data"], kept["metadata"]) == ({"cents": 15}, {"$kind": "Account/1(cents)"})


def test_the_command_in_the_error_mends_a_sum_of_a_text(shoal):
    for amount in ("100", '"5"', "1"):
        shoal("append", "my account", "paid", f'{{"euro": {{"$sum": {amount}}}}}')
    error = shoal("aggregate", "my account", code=2).stderr
    assert "version 1 " in error
    _, *advised = shlex.split(error.split("`")[1].replace("STATE", """'{"euro": 105}'"""))
    shoal(*advised)
    shoal("snapshot", "save", "my account")
    assert shoal.json("aggregate", "my account")["state"] == {"euro": 106}
