"""The commands that set, show and remove roll-ups, or that leave them out."""

from __future__ import annotations

import json

import pytest
from click import testing

from tests.support.fixtures.cli import Shell


@pytest.fixture
def shoal() -> Shell:
    shell = Shell()
    shell("append", "air", "measured", "-", stdin='{"x": 1}\n{"x": 2}\n')
    assert "1 hour" in shell("retention", "set", "air", "--max-count", "9", "--roll-up", "1h").stdout
    shell("scavenge", "air", "--keep-versions", "1", "--no-snapshot", "--yes")
    return shell


def test_the_interval_is_listed_kept_and_ended(shoal: Shell) -> None:
    assert "1 hour" in shoal("retention", "set", "air", "--max-count", "8").stdout
    assert "1 hour" in shoal("retention", "list").stdout
    assert shoal.json("retention", "list")["policies"][0]["roll_up_ms"] == 3_600_000
    assert (
        "no more roll-ups" in shoal("retention", "set", "air", "--max-count", "8", "--roll-up", "off").stderr
    )
    assert "1 hour" not in shoal("retention", "list").stdout


@pytest.mark.parametrize("interval", ["1mo", "1w", "7h", "0.5s", "hourly"])
def test_an_interval_that_does_not_divide_a_day_is_refused(shoal: Shell, interval: str) -> None:
    assert (
        "divides a day"
        in shoal("retention", "set", "air", "--max-count", "9", "--roll-up", interval, code=2).stderr
    )


def test_roll_ups_are_removed_only_after_a_confirmation(
    shoal: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = ("scavenge", "air", "--roll-ups", "--before", "2100-01-01")
    assert "--yes" in shoal(*words, code=2).stderr
    assert "needs --before" in shoal(*words, "--keep-versions", "1", code=2).stderr
    assert "would remove 1 roll-ups of air" in shoal(*words, "--dry-run").stdout
    monkeypatch.setattr(testing._NamedTextIOWrapper, "isatty", lambda _: True)
    shoal(*words, stdin="n\n", code=1)
    assert "roll-ups" in shoal("streams").stdout
    assert "removed 1 roll-ups" in shoal(*words, stdin="y\n").stdout
    assert "roll-ups" not in shoal("streams").stdout


@pytest.mark.parametrize("name", ["all.jsonl", "all.csv"])
def test_an_export_says_that_it_leaves_out_roll_ups(shoal: Shell, tmp_path, name: str) -> None:
    assert "leaves out the roll-ups of 1 stream" in shoal("export", str(tmp_path / name)).stderr
    assert "roll-ups" not in shoal("export", str(tmp_path / f"b-{name}"), "--pattern", "b*").stderr
    if name.endswith("jsonl"):
        assert json.loads((tmp_path / name).read_text().splitlines()[0])["origin"]["roll_ups_left_out"] == 1


def test_removing_the_policy_says_that_roll_ups_end(shoal: Shell) -> None:
    assert "no longer rolls up" in shoal("retention", "remove", "air").stderr


def test_a_delete_mentions_the_roll_ups(shoal: Shell) -> None:
    assert shoal("delete", "air").stdout == "deleted air and its roll-ups\n"
