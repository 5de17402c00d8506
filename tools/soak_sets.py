"""The long sets of tests, which `make soak` and `make release-check` run. Every `soak` case is in one of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final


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
        "alarms", 1, "40 homes and plants with alarms", ("tests/integration/alarms/test_true_states.py",), {}
    ),
    LongSet(
        "sites",
        1,
        "40 fleets of three sites and a centre",
        ("tests/integration/sites/test_seeded_fleet.py",),
        {},
    ),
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
        "liveness",
        2,
        "96 simulated clusters in which the faults of a minority never end",
        ("tests/sim/test_nodes.py", "-k", "other_faults_continue"),
        expected_s=120,
    ),
    LongSet(
        "properties",
        4,
        "every property test with new examples",
        ("-m", "hypothesis"),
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
        "promises",
        1,
        "200 runs in which removals overlap workers, conditions and tails",
        ("tests/sim/test_promises_overlapping.py", "-k", "many_runs"),
        expected_s=150,
    ),
    LongSet(
        "failing-streams",
        1,
        "120 subscriptions that must make progress while streams keep failing",
        ("tests/sim/test_failing_streams.py", "-k", "many_runs"),
        expected_s=150,
    ),
    LongSet(
        "alike",
        1,
        "22,500 random calls of embedded, remote and in-memory stores",
        ("tests/contract/clients/test_stores_alike.py",),
        expected_s=60,
    ),
    LongSet(
        "copies",
        1,
        "4 stores with a past, each imported or adopted in every way",
        ("tests/integration/cli/test_copies_give_the_same_answers.py",),
        expected_s=140,
    ),
    LongSet(
        "roll-ups",
        1,
        "40 nodes whose series must survive removals, power cuts and late events",
        ("tests/property/test_roll_ups_in_a_store.py",),
        expected_s=120,
    ),
    LongSet(
        "readings",
        1,
        "360 histories of faulty sensors, whose series must be true before and after their roll-up",
        ("tests/integration/series/test_real_readings.py", "-k", "true_values"),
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
        "the cases on JetStream that the other checks leave out",
        ("tests", "-m", "soak", "-k", "jetstream"),
        expected_s=240,
    ),
    LongSet(
        "faults",
        2,
        "clusters and outputs under random faults",
        (
            "tests/e2e/lab/test_lab_cluster.py",
            "tests/e2e/lab/test_jetstream_copies.py",
            "tests/e2e/lab/test_jetstream_faults.py",
            "tests/integration/connectors/test_output_faults.py",
            "tests/integration/jetstream/test_driver.py",
            "tests/sim/test_jetstream_log.py",
        ),
        expected_s=300,
    ),
    LongSet(
        "updates",
        1,
        "4 rolling updates of a cluster from the previous release, and back",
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
        "the tests of real processes that the long test leaves out",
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
        ("tests/integration", "tests/sim", "-k", "a_broken_rule_is_found"),
    ),
    LongSet(
        "others",
        2,
        "the other tests that the gate and the long test leave out",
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
