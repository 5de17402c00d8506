"""Damages aged data directories at random, and checks everything that `shoal salvage` promises.

Damage costs only what it hit, every loss is listed, and nothing deleted or revoked comes back.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest
from blockbuster import BlockBuster

from shoal.testing.power_cut import scratch_root
from tests.support.damage.cases import Case, draw, faults_of
from tests.support.damage.harm import BLOCK, Harm
from tests.support.damage.oracle import Oracle, state_of
from tests.support.damage.past import Past, live
from tests.support.simulation.seeds import FIRST_SEED, in_soak

PASTS = 4
"""These are stopped and killed nodes, each with and without shared tokens."""
MAY_EXCUSE = 16
"""The limit on `Case.excused` for drawn damage. Examine a case that needs more, and list it with the rare ones."""
EXCUSED = {1041: 14, 2021: 4, 31048: 4, 41565: 3, 354008161: 47, 100421059: 17}
"""The limits of the rare cases, by seed. The others get no excuse."""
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
    assert faults_of(Case(past, Harm(past.files), oracle.hits(past.files), 0), home) == []


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(1_000, otherwise=12)))
def test_damage_costs_only_what_it_hit_and_every_loss_is_listed(aged: Aged, home: Path, seed: int) -> None:
    case = draw(*aged(FIRST_SEED + seed % in_soak(PASTS, otherwise=2)), seed)
    assert faults_of(case, home, may_excuse=MAY_EXCUSE) == [], str(case)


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
        # The rows of four streams are lost, so 47 replayed events get lower versions and are listed as unverified.
        # Their original versions get placeholders.
        (354008001, 354008161),
        # The same happens to 17 events of one stream.
        (100421003, 100421059),
    ],
)
def test_rare_damage_that_once_broke_a_promise(aged: Aged, home: Path, past: int, seed: int) -> None:
    case = draw(*aged(past), seed)
    assert faults_of(case, home, may_excuse=EXCUSED.get(seed, 0)) == [], str(case)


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
    assert faults_of(Case(past, Harm(files, stale={name}), oracle.hits(files), 0), home) == []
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
    assert faults_of(Case(past, Harm(files, stale={name}), oracle.hits(files), 0), home) == []
