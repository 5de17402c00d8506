"""Damages aged data directories at random, and checks everything that `shoal salvage` promises.

With any damage, proven versions, deletes and revocations hold, and a loss is reported. Damage to one or two places
costs only what it hit. For more places, the share of the readable events that was saved is measured: `-s` prints it.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from blockbuster import BlockBuster

from tests.support.damage.cases import FEW_PLACES, Case, Outcome, draw, outcome_of
from tests.support.damage.harm import BLOCK, Harm
from tests.support.damage.oracle import Oracle, state_of
from tests.support.damage.past import Past, live
from tests.support.disk.power_cut import scratch_root
from tests.support.simulation.seeds import FIRST_SEED, in_soak

PASTS = 4
"""These are stopped and killed nodes, each with and without shared tokens."""
Aged = Callable[[int], tuple[Past, Oracle]]


@pytest.fixture(autouse=True)
def blocking_is_fine(nothing_blocks_the_loop: BlockBuster) -> Iterator[None]:
    """These nodes do their disk work on the event loop, so that a seed determines their files."""
    nothing_blocks_the_loop.deactivate()
    yield
    nothing_blocks_the_loop.activate()


@pytest.fixture(scope="module")
def aged(tmp_path_factory: pytest.TempPathFactory) -> Aged:
    @cache
    def make(seed: int) -> tuple[Past, Oracle]:
        past = live(seed, tmp_path_factory.mktemp("past"))
        return past, Oracle(past)

    return make


@pytest.fixture(scope="module")
def measured() -> Iterator[list[Outcome]]:
    """Collects the outcomes of damage to many places, and prints how much was saved."""
    outcomes: list[Outcome] = []
    yield outcomes
    if readable := sum(each.readable for each in outcomes):
        stored = sum(each.stored for each in outcomes) / readable
        exported = sum(each.exported for each in outcomes) / readable
        least = min((each.stored + each.exported) / each.readable for each in outcomes if each.readable)
        print(  # noqa: T201 - the measurement
            f"\n{len(outcomes)} cases with more than {FEW_PLACES} damaged places: {stored:.1%} of {readable:,} "
            f"readable events were stored, and {exported:.1%} exported. The worst case saved {least:.1%}."
        )


@pytest.fixture
def home() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="shoal-salvage-", dir=scratch_root()) as path:
        yield Path(path)


@pytest.mark.slow
def test_a_seed_determines_every_byte_of_a_past(aged: Aged, tmp_path: Path) -> None:
    (one, _), other = aged(FIRST_SEED + 1), live(FIRST_SEED + 1, tmp_path)
    for image, same in zip((*one.earlier, one.files), (*other.earlier, other.files), strict=True):
        assert [name for name in image | same if image.get(name) != same.get(name)] == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", range(in_soak(PASTS, otherwise=2)))
def test_an_undamaged_directory_is_salvaged_whole(aged: Aged, home: Path, kind: int) -> None:
    past, oracle = aged(FIRST_SEED + kind)
    assert outcome_of(Case(past, Harm(past.files), oracle.hits(past.files), 0), home).faults == []


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(1_000, otherwise=12)))
def test_damage_costs_only_what_it_hit_and_every_loss_is_listed(
    aged: Aged, home: Path, measured: list[Outcome], seed: int
) -> None:
    case = draw(*aged(FIRST_SEED + seed % in_soak(PASTS, otherwise=2)), seed)
    outcome = outcome_of(case, home)
    if not case.is_light:
        measured.append(outcome)
    assert outcome.faults == [], str(case)


@pytest.mark.rare
@pytest.mark.parametrize(
    ("past", "seed"),
    [
        (1, 93),
        (3, 103),
        (1000, 1003),
        (1000, 1035),
        (1001, 1041),
        (2001, 2021),
        (2001, 2033),
        (7002, 7266),
        (7002, 7918),
        (107002, 107010),
        (401001, 401381),
        (401002, 401262),
        (230000, 230648),
        (231001, 231233),
        (20002, 20442),
        (31000, 31048),
        (41001, 41565),
        (52003, 52131),
        (63000, 63024),
        (74001, 74125),
        (85002, 85210),
        (85002, 85302),
        (96001, 96185),
        (96002, 96190),
        (96001, 300209),
        (751880000, 751880364),
        (751880002, 751880342),
        (444133003, 444133259),
        (354008000, 354008020),
        (409194000, 409194592),
        (409194002, 409194878),
        (928465002, 928465046),
        (441544000, 441544964),
        (441544002, 441544230),
        (354008001, 354008161),
        (100421003, 100421059),
        (840202, 840698),
        (298047003, 298047947),
    ],
)
def test_rare_damage_that_once_broke_a_promise(aged: Aged, home: Path, past: int, seed: int) -> None:
    case = draw(*aged(past), seed)
    assert outcome_of(case, home).faults == [], str(case)


@pytest.mark.slow
@pytest.mark.parametrize("emptied", [2, 3])
def test_events_that_empty_indexes_deny_are_exported(aged: Aged, home: Path, emptied: int) -> None:
    past, oracle = aged(85002)
    (name,) = (name for name in past.files if "second" in name and name.endswith(".db"))
    blocks, data = state_of(past.files[name], b"").blocks, bytearray(past.files[name])
    (empty,) = blocks["parked_replaying", "leaf"]
    for count, index in enumerate(("event_by_stream", "event_by_type", "event_by_id")):
        (block,) = blocks[index, "leaf"]
        page = data[empty * BLOCK : (empty + 1) * BLOCK] if count < emptied else bytes(BLOCK)
        data[block * BLOCK : (block + 1) * BLOCK] = page
    files = {**past.files, name: bytes(data)}
    assert outcome_of(Case(past, Harm(files, stale={name}), oracle.hits(files), 0), home).faults == []
    assert (home / "new" / "unplaced-second.jsonl").exists()


@pytest.mark.slow
def test_a_leaf_in_place_of_the_root_hides_no_loss_when_the_indexes_are_gone(aged: Aged, home: Path) -> None:
    past, oracle = aged(928465002)
    (name,) = (name for name in past.files if "main" in name and name.endswith(".db"))
    blocks, data = state_of(past.files[name], b"").blocks, bytearray(past.files[name])
    (root,), leaves = blocks["event", "internal"], blocks["event", "leaf"]
    data[root * BLOCK : (root + 1) * BLOCK] = data[leaves[0] * BLOCK : (leaves[0] + 1) * BLOCK]
    trees = ("stream", "event_by_stream", "event_by_id", "event_by_type")
    for block in leaves[5::6] + [each for tree in trees for each in blocks[tree, "leaf"]]:
        data[block * BLOCK : (block + 1) * BLOCK] = bytes(BLOCK)
    files = {**past.files, name: bytes(data)}
    assert outcome_of(Case(past, Harm(files, stale={name}), oracle.hits(files), 0), home).faults == []
