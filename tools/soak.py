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
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[1]
FIXED_SEEDS: Final = ROOT / "tests/fixed-seeds.txt"
SEEDS_A_ROUND: Final = 1_000
"""How many random seeds are set aside for each soak round, so that rounds do not repeat each other's seeds."""
ROUND_LIMIT_S: Final = 900
"""A round that takes longer is considered hung."""


@dataclass(frozen=True)
class LongSet:
    """A set of tests that is worth repeating with new seeds.

    `tries` is a description for the report, which says what one run of the set tests.
    """

    name: str
    share: int
    tries: str
    tests: Sequence[str]
    environ: Mapping[str, str] = field(default_factory=dict)
    expected_s: int = 0
    """The estimated time for one run of this test set on two cores. The set is skipped if less time remains."""


SETS: Final = (
    LongSet(
        "power-cut",
        4,
        "4,000 power cuts of a board",
        ("tests/integration/storage/test_power_cut.py", "-k", "loses_doubles_or_splits or whole_journal"),
        {"SHOAL_POWER_CUT_IMAGES": "4000"},
    ),
    LongSet("backups", 1, "four months of backups, twice", ("tests/integration/backups/test_months.py",), {}),
    LongSet(
        "nodes",
        4,
        "24 simulated clusters of whole nodes",
        ("tests/sim/test_nodes.py", "-k", "stays_true"),
        {"SHOAL_SIM_SEEDS": "24"},
    ),
    LongSet(
        "rollbacks",
        2,
        "36 simulated clusters whose disks are rolled back",
        ("tests/sim/test_nodes.py", "-k", "in_silence"),
    ),
    LongSet(
        "properties",
        4,
        "every property test with new examples",
        ("-m", "hypothesis"),
        {"HYPOTHESIS_PROFILE": "soak"},
        expected_s=150,
    ),
    LongSet(
        "consensus",
        2,
        "200 simulated clusters of Raft alone",
        ("tests/sim/test_raft.py",),
        {"SHOAL_SIM_SEEDS": "200"},
    ),
    LongSet(
        "subscriptions",
        1,
        "160 simulated subscriptions",
        ("tests/sim/test_subscriptions.py",),
        {"SHOAL_SIM_SEEDS": "160"},
    ),
    LongSet(
        "alike",
        1,
        "22,500 random calls of embedded, remote and in-memory stores",
        ("tests/contract/clients/test_stores_alike.py",),
        expected_s=60,
    ),
    LongSet(
        "roll-ups",
        1,
        "40 nodes whose series must survive removals, power cuts and late events",
        ("tests/property/test_roll_ups_in_a_store.py",),
        expected_s=120,
    ),
    LongSet(
        "installs",
        1,
        "900 power cuts while a copy is installed",
        ("tests/integration/storage/test_power_cut_install.py", "-k", "not broken"),
        {"SHOAL_POWER_CUT_INSTALL_IMAGES": "300"},
    ),
    LongSet(
        "salvage",
        4,
        "1,300 salvages of damaged directories and 3,000 reads of damaged files",
        (
            "tests/property/test_salvage.py",
            "tests/unit/salvage",
            "tests/damage/test_salvage_of_roll_ups.py",
            "-k",
            "damage_costs_only",
        ),
        expected_s=420,
    ),
    LongSet(
        "mutants",
        1,
        "40 rules of consensus broken on purpose",
        ("tests/unit/raft/test_mutants.py", "-k", "any_mutants"),
    ),
    LongSet(
        "http",
        1,
        "schemathesis against the HTTP interface",
        ("tests/integration/http/test_schemathesis.py",),
        expected_s=120,
    ),
    LongSet(
        "no-shortcut",
        1,
        "the tests of contracts, HTTP and access without the shortcut for appends",
        (
            *(
                "tests/contract",
                "tests/integration/http",
                "tests/integration/access",
                "tests/integration/limits",
            ),
            *("tests/fuzz/test_http_bodies.py", "-m", "not soak", "-k", "not test_append_shortcut"),
        ),
        {"SHOAL_NO_SHORTCUT": "1"},
        expected_s=120,
    ),
    LongSet(
        "kills",
        1,
        "nodes and consumers killed under load",
        ("tests/e2e/test_kill9.py", "tests/e2e/test_subscriptions.py"),
    ),
    LongSet(
        "jetstream",
        2,
        "JetStream clusters whose nodes and NATS servers fail",
        ("tests", "-m", "soak", "-k", "jetstream"),
        expected_s=240,
    ),
    LongSet(
        "updates",
        1,
        "4 rolling updates of a cluster from each release, and back",
        ("tests/released/test_rolling_update.py",),
    ),
    *(
        LongSet(
            f"aged-{kind}",
            1,
            f"the manual's procedures on an aged cluster ({kind})",
            ("tests/aged", "-k", kind),
            expected_s=500,
        )
        for kind in ("complete", "compacted", "upgraded")
    ),
    LongSet(
        "processes",
        2,
        "the tests of real processes that are too long for `make test`",
        (
            *("tests/e2e", "tests/released", "-m", "soak"),
            *("-k", "not rolling_update and not kill9 and not test_subscriptions and not jetstream"),
        ),
        expected_s=180,
    ),
    LongSet(
        "rules",
        2,
        "rules of the disk and of nodes broken on purpose",
        ("tests/integration", "tests/sim", "-m", "soak", "-k", "a_broken_rule_is_found"),
    ),
    LongSet(
        "others",
        2,
        "the other tests that are too long for `make test`",
        (
            *("tests", "--ignore=tests/e2e", "--ignore=tests/released", "--ignore=tests/micropython"),
            "--ignore=tests/aged",
            *(
                "-m",
                "soak",
                "-k",
                "not any_mutants and not schemathesis and not a_broken_rule_is_found and not jetstream",
            ),
        ),
        expected_s=200,
    ),
    LongSet(
        "micropython",
        1,
        "power cuts, kills and updates of microcontrollers",
        ("tests/micropython", "-m", "soak"),
        expected_s=120,
    ),
    LongSet(
        "firmware",
        1,
        "images for Raspberry Pis, of which one is booted",
        ("tests/firmware", "-m", "soak", "-n0"),
        expected_s=180,
    ),
)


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
    end, rounds = now() + budget_s, list[Round]()
    while (chosen := next_set(sets, rounds, end - now())) is not None:
        seed, begun = first_seed + len(rounds) * SEEDS_A_ROUND, now()
        passed = run(chosen, seed)
        rounds.append(Round(chosen, seed, now() - begun, passed))
        yield rounds[-1]


def print_line(text: str) -> None:
    """Print a line immediately."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def run_round(chosen: LongSet, seed: int) -> bool:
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
            timeout=ROUND_LIMIT_S,
        )
    except subprocess.TimeoutExpired as hung:
        output, passed = (
            f"{(hung.stdout or b'').decode(errors='replace')}\nit hung for {ROUND_LIMIT_S} s",
            False,
        )
    else:
        output, passed = done.stdout, done.returncode == 0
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


def keep_failed(done: Round) -> None:
    """Add a failed round to `FIXED_SEEDS`, unless it is there."""
    if (done.of, done.seed) not in fixed_rounds():
        with FIXED_SEEDS.open("a", encoding="utf-8") as file:
            file.write(f"{done.of.name} {done.seed}\n")
        print_line(f"the round was added to {FIXED_SEEDS}: commit it with the correction")


def run_fixed(only: str | None) -> bool:
    """Run the fixed rounds of one set or of all. Returns whether there were some, and all passed."""
    passed = [run_round(chosen, seed) for chosen, seed in fixed_rounds() if only in (None, chosen.name)]
    print_line(f"fixed seeds: {sum(passed)} of {len(passed)} rounds held")
    return bool(passed) and all(passed)


def summary(rounds: Sequence[Round], first_seed: int) -> str:
    """A line that lists the rounds, the first seed and the failures."""
    times = Counter(done.of.tries for done in rounds)
    ran = "; ".join(f"{count} x {tries}" for tries, count in times.items())
    failed = ", ".join(f"{done.of.name} with seed {done.seed}" for done in rounds if not done.passed)
    return f"soak from seed {first_seed}: {ran or 'nothing'}: {f'FAILED: {failed}' if failed else 'all held'}"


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
                keep_failed(done)
            if again:
                break
    except KeyboardInterrupt:
        code = 130
    print_line(summary(rounds, seed))
    return code or any(not done.passed for done in rounds) or not rounds


if __name__ == "__main__":
    sys.exit(main())
