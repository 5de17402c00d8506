"""Tests for how `make soak` divides its time among the test sets, and how it reports a failure."""

from __future__ import annotations

import re
from collections import Counter
from types import SimpleNamespace

import pytest

from tools import long_test, soak
from tools.soak import SEEDS_A_ROUND, run_round, summary, take_turns
from tools.soak_sets import SETS, LongSet

pytestmark = pytest.mark.slow

LARGE = LongSet("large", 3, "many", ())
SMALL = LongSet("small", 1, "few", ())


class Runs:
    """A fake runner for soak test rounds. Each round only advances a fake clock, by its entry in `seconds`."""

    def __init__(self, seconds: dict[str, float], failing: str = "") -> None:
        self.seconds = seconds
        self.failing = failing
        self.now_s = 0.0

    def run(self, chosen: LongSet, _seed: int) -> bool:
        self.now_s += self.seconds[chosen.name]
        return chosen.name != self.failing

    def now(self) -> float:
        return self.now_s


def test_each_set_gets_its_share_and_every_round_new_seeds() -> None:
    runs = Runs({"large": 10, "small": 10})
    rounds = list(take_turns((LARGE, SMALL), 7, 400, runs.run, runs.now))
    assert Counter(done.of.name for done in rounds) == {"large": 30, "small": 10}
    assert [done.seed for done in rounds] == [7 + SEEDS_A_ROUND * number for number in range(40)]


def test_short_runs_reach_every_set_with_some_seed() -> None:
    runs = Runs({each.name: 10 for each in SETS})
    seeds = range(0, len(SETS) * SEEDS_A_ROUND, SEEDS_A_ROUND)
    reached = [done.of for seed in seeds for done in take_turns(SETS, seed, 10, runs.run, runs.now)]
    assert reached == list(SETS)


def test_no_round_begins_that_would_not_end_in_time() -> None:
    runs = Runs({"large": 50, "small": 8})
    rounds = list(take_turns((LARGE, SMALL), 0, 100, runs.run, runs.now))
    assert runs.now_s <= 100
    assert [done.of.name for done in rounds[:2]] == ["large", "small"]


def test_a_set_that_is_known_to_be_long_does_not_begin_near_the_end() -> None:
    runs = Runs({"small": 10, "long": 95})
    rounds = take_turns((SMALL, LongSet("long", 1, "", (), expected_s=95)), 0, 100, runs.run, runs.now)
    assert {done.of.name for done in rounds} == {"small"}


def test_a_set_that_failed_is_not_run_again_and_is_named_with_its_seed() -> None:
    runs = Runs({"large": 10, "small": 10}, failing="large")
    rounds = list(take_turns((LARGE, SMALL), 7, 50, runs.run, runs.now))
    assert [done.of.name for done in rounds] == ["large", *["small"] * 4]
    assert (
        summary((LARGE, SMALL), rounds, 7) == "soak from seed 7: 1 x many; 4 x few: FAILED: large with seed 7"
    )
    assert summary((SMALL,), rounds[1:], 7).endswith("4 x few: all held")


def test_a_failure_is_shown_with_the_command_that_repeats_it(capfd: pytest.CaptureFixture[str]) -> None:
    chosen = LongSet("broken", 1, "nothing", ("-n0", "tests/repository/test_that_is_not_there.py"))
    assert not run_round(chosen, 7)
    output = capfd.readouterr().out
    assert "test_that_is_not_there.py" in output
    assert output.endswith("again: make soak ONLY=broken SEED=7\n")


@pytest.mark.parametrize("minutes", [1, 10])
def test_every_set_that_was_not_reached_is_named(minutes, monkeypatch, capsys) -> None:
    ran = []
    monkeypatch.setattr(soak, "run_round", lambda chosen, _seed: not ran.append(chosen.name))
    monkeypatch.setattr(soak, "time", SimpleNamespace(monotonic=lambda: 60 * len(ran)))
    monkeypatch.setattr("sys.argv", ["soak", f"--minutes={minutes}", "--seed=0"])
    assert soak.main() == 0
    output = capsys.readouterr().out
    assert "all held" not in output
    named = re.search(r"not reached: (.*?)\. ", output)[1].split(", ")
    assert named == [each.name for each in SETS if each.name not in ran]


def test_names_of_sets_are_unique() -> None:
    assert len({each.name for each in SETS}) == len(SETS)


def test_the_gate_and_the_long_test_draw_no_seeds_and_always_salvage() -> None:
    words = [*(soak.ROOT / ".ci/run").read_text().split(), *long_test.TARGETS]
    assert [word for word in words if "soak" in word] == ["fixed-soak"]
    assert "salvage" in [chosen.name for chosen, _ in soak.fixed_rounds()]


def test_a_round_that_failed_fails_the_fixed_rounds_until_it_is_corrected(tmp_path, monkeypatch) -> None:
    def run(*arguments: str) -> int:
        monkeypatch.setattr("sys.argv", ["soak", *arguments])
        return soak.main()

    failing = {("nodes", 7)}
    monkeypatch.setattr(soak, "run_round", lambda chosen, seed: (chosen.name, seed) not in failing)
    monkeypatch.setattr(soak, "FIXED_SEEDS", tmp_path / "seeds")
    soak.FIXED_SEEDS.write_text("salvage 1 20\n")
    assert [run("--only=nodes", f"--seed={seed}") for seed in (6, 7, 7)] == [0, 1, 1]
    assert soak.FIXED_SEEDS.read_text() == "salvage 1 20\nnodes 7\n"
    assert run("--fixed") == 1
    failing.clear()
    assert run("--fixed") == 0
