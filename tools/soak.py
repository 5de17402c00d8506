"""`make soak` runs sets of long randomised tests in turn, with new seeds, until its time is up.

A round is one run of pytest over one set, with its own seed (SHOAL_TEST_SEED, see `seeds.py`). A failed round prints
the command that repeats it, and is added to `FIXED_SEEDS`. A set that has failed is not run again, and the other sets
continue. `make fixed-soak` runs exactly the rounds in that file, however long they take.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from tools.soak_sets import SETS, LongSet

ROOT: Final = Path(__file__).parents[1]
FIXED_SEEDS: Final = ROOT / "tests/fixed-seeds.txt"
SEEDS_A_ROUND: Final = 1_000
"""How many random seeds are set aside for each soak round, so that rounds do not repeat each other's seeds."""
ROUND_LIMIT_S: Final = 900
"""A round that takes longer is considered hung."""


class Round(NamedTuple):
    """The result of running one set of tests with one seed."""

    of: LongSet
    seed: int
    seconds: float
    passed: bool


def next_set(sets: Sequence[LongSet], rounds: Sequence[Round], left_s: float) -> LongSet | None:
    """Return the test set that has had the least running time relative to its `share`.

    Sets that have failed, or that would not finish within `left_s`, are skipped.
    """

    def seconds(of: LongSet) -> list[float]:
        return [done.seconds for done in rounds if done.of is of]

    def expected_s(of: LongSet) -> float:
        return max(seconds(of), default=of.expected_s if rounds else 0)

    failed = {done.of.name for done in rounds if not done.passed}
    not_failed = [each for each in sets if each.name not in failed]
    fitting = [each for each in not_failed if left_s > 0 and expected_s(each) <= left_s]
    return min(fitting, key=lambda each: sum(seconds(each)) / each.share, default=None)


def take_turns(
    sets: Sequence[LongSet],
    first_seed: int,
    budget_s: float,
    run: Callable[[LongSet, int], bool],
    now: Callable[[], float],
) -> Iterator[Round]:
    """Run rounds of tests until `budget_s` seconds have passed. A round is never interrupted.

    A short run has no time for every test set, so the set that goes first varies with the seed.
    """
    first = first_seed // SEEDS_A_ROUND % len(sets)
    sets = [*sets[first:], *sets[:first]]
    end = now() + budget_s
    rounds: list[Round] = []
    while (chosen := next_set(sets, rounds, end - now())) is not None:
        seed = first_seed + len(rounds) * SEEDS_A_ROUND
        begun = now()
        passed = run(chosen, seed)
        rounds.append(Round(chosen, seed, now() - begun, passed))
        yield rounds[-1]


def print_line(text: str) -> None:
    """Print a line immediately."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def run_round(chosen: LongSet, seed: int, limit_s: float | None = ROUND_LIMIT_S) -> bool:
    """Run pytest once. Its output is shown only if it fails."""
    print_line(f"{chosen.name}, seed {seed}: {chosen.tries} ...")
    command = (
        sys.executable,
        "-m",
        "pytest",
        "-q",
        f"--timeout={ROUND_LIMIT_S}",
        "--numprocesses=logical",
        "--dist=worksteal",
    )
    environ = {
        **os.environ,
        **chosen.environ,
        "HYPOTHESIS_PROFILE": "soak",  # The gate's profile always draws the same examples, and refuses a seed.
        "SHOAL_TEST_SEED": str(seed),
        "PYTHONHASHSEED": str(seed % 2**32),
    }
    try:
        done = subprocess.run(
            [*command, f"--hypothesis-seed={seed}", *chosen.tests],
            cwd=ROOT,
            env=environ,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=limit_s,
        )
    except subprocess.TimeoutExpired as hung:
        output = f"{(hung.stdout or b'').decode(errors='replace')}\nit hung for {limit_s} s"
        passed = False
    else:
        output = done.stdout
        passed = done.returncode == 0
    if not passed:
        print_line(f"{output}\n{chosen.name} FAILED; again: make soak ONLY={chosen.name} SEED={seed}")
    return passed


def fixed_rounds() -> Iterator[tuple[LongSet, int]]:
    """Yield the set and the seed of each round in `FIXED_SEEDS`."""
    sets = {each.name: each for each in SETS}
    for line in FIXED_SEEDS.read_text("utf-8").splitlines():
        match line.partition("#")[0].split():
            case [name, seed] if name in sets:
                yield sets[name], int(seed)
            case [name, seed, percent] if name in sets:
                whole = sets[name]
                environ = {**whole.environ, "SHOAL_TEST_PERCENT": percent}
                yield replace(whole, tries=f"{percent}% of {whole.tries}", environ=environ), int(seed)
            case [_, *_]:
                raise ValueError(
                    f"{FIXED_SEEDS}: write a set of tools/soak.py and a seed instead of {line!r}"
                )


def keep_failed(chosen: LongSet, seed: int) -> None:
    """Add a failed round to `FIXED_SEEDS`, unless it is there."""
    if (chosen, seed) not in fixed_rounds():
        with FIXED_SEEDS.open("a", encoding="utf-8") as file:
            file.write(f"{chosen.name} {seed}\n")
        print_line(f"the round was added to {FIXED_SEEDS}: commit it with the correction")


def run_fixed(only: str | None) -> bool:
    """Run the fixed rounds of one set or of all. Returns whether there were some, and all passed."""
    passed = [run_round(chosen, seed) for chosen, seed in fixed_rounds() if only in (None, chosen.name)]
    print_line(f"fixed seeds: {sum(passed)} of {len(passed)} rounds held")
    return bool(passed) and all(passed)


def summary(sets: Sequence[LongSet], rounds: Sequence[Round], first_seed: int) -> str:
    """List the rounds, the first seed and the failures, and name the `sets` that had no round."""
    times = Counter(done.of.tries for done in rounds)
    ran = "; ".join(f"{count} x {tries}" for tries, count in times.items())
    failed = ", ".join(f"{done.of.name} with seed {done.seed}" for done in rounds if not done.passed)
    reached = {done.of.name for done in rounds}
    missed = [each.name for each in sets if each.name not in reached]
    verdict = f"FAILED: {failed}" if failed else "these held" if missed else "all held"
    lines = [f"soak from seed {first_seed}: " + (f"{ran}: {verdict}" if rounds else "no round has ended")]
    if missed:
        lines.append(f"not reached: {', '.join(missed)}. `make release-check` runs every set.")
    return "\n".join(lines)


def main() -> int:
    """Run the soak tests. If both --only and --seed are given, run exactly that one round."""
    parser = argparse.ArgumentParser(description="Run the long sets of tests with new seeds.")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, help="begin with this seed instead of a new one")
    parser.add_argument("--only", choices=[each.name for each in SETS], help="one set")
    parser.add_argument("--fixed", action="store_true", help=f"run the rounds in {FIXED_SEEDS.name} instead")
    options = parser.parse_args()
    if options.fixed:
        return not run_fixed(options.only)
    # The first round always runs to its end, so a short run leaves out the sets that take more than twice its time.
    fitting = [each for each in SETS if each.expected_s <= 2 * options.minutes * 60]
    sets = [each for each in SETS if each.name == options.only] if options.only else fitting
    seed = random.randrange(1, 1_000_000) * SEEDS_A_ROUND if options.seed is None else options.seed
    again = options.only is not None and options.seed is not None
    print_line(f"soak: {'one round' if again else f'{options.minutes:g} minutes'} from seed {seed}")
    rounds: list[Round] = []
    code = 0
    try:
        for done in take_turns(sets, seed, options.minutes * 60, run_round, time.monotonic):
            rounds.append(done)
            if not done.passed:
                keep_failed(done.of, done.seed)
            if again:
                break
    except KeyboardInterrupt:
        code = 130
    print_line(summary(sets if options.only else SETS, rounds, seed))
    return code or any(not done.passed for done in rounds) or not rounds


if __name__ == "__main__":
    sys.exit(main())
