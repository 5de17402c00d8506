"""A pytest plugin that puts each case into exactly one tier, which `--tier` selects. See CONTRIBUTING.md."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.released.data import LEVELS

TIERS = ("quick", "slow", "long", "release", "soak")

WITH_FAULTS = ("access", "backups", "cluster", "limits", "storage", "time")
"""The folders of `tests/integration` that give `make test` its power cuts, failovers, restores and other faults."""
SLOW_FOLDERS = (
    "tests/micropython",
    "tests/repository",
    "tests/unit/client",
    "tests/unit/device",
    "tests/unit/features",
    "tests/unit/host",
    *(
        f"tests/integration/{folder.name}"
        for folder in (ROOT / "tests/integration").iterdir()
        if folder.is_dir() and folder.name not in WITH_FAULTS
    ),
)
"""In these folders, a case without a mark is slow."""
_SLOW_PATHS = {ROOT / folder for folder in SLOW_FOLDERS}

LONG_FOLDERS = (
    "tests/sim",
    "tests/integration/cluster",
    "tests/integration/jetstream",
    "tests/e2e",
    "tests/released",
    "tests/aged",
)
"""In these folders, a case with the mark `slow` is long, unless it is in `STAY_IN_GATE`."""
STAY_IN_GATE = (
    "tests/e2e/test_manual.py",
    "tests/e2e/test_install.py",
    "tests/e2e/test_orms.py::test_the_users_tests_pass_without_a_node_and_fail_if_apply_is_broken",
    "tests/e2e/test_up_cluster.py::test_killing_the_leader_loses_nothing_and_appends_continue",
)

MIDDLE_RELEASES = [*LEVELS][1:-2]
"""All but the first release and the last two. The last alone would not do, since its level is never raised."""


def tier_of(case: pytest.Item) -> str:
    """Decide by the case's marks, its folder, and the release in its name."""
    marks = {mark.name for mark in case.iter_markers()}
    if "soak" in marks:
        return "soak"
    if "rare" in marks:
        return "release"
    if "slow" not in marks:
        return "slow" if _is_in(case, SLOW_FOLDERS) else "quick"
    if any(commit in case.name for commit in MIDDLE_RELEASES):
        return "release"
    return "long" if _is_in(case, LONG_FOLDERS) and not case.nodeid.startswith(STAY_IN_GATE) else "slow"


def _is_in(case: pytest.Item, folders: Sequence[str]) -> bool:
    return case.nodeid.startswith(tuple(f"{folder}/" for folder in folders))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run only the cases of this tier (see CONTRIBUTING.md)")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save `make test` the time to collect the slow folders. pytest does not ask about paths on the command line."""
    if config.getoption("tier") == "quick" and collection_path in _SLOW_PATHS:
        return True
    return None  # False would overrule `--ignore`.


@pytest.hookimpl(trylast=True)  # Other hooks add marks.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the cases of the chosen tier."""
    if tier := config.getoption("tier"):
        unwanted = {case for case in items if not _is_wanted(case, tier)}
        config.hook.pytest_deselected(items=[*unwanted])
        items[:] = [case for case in items if case not in unwanted]


def _is_wanted(case: pytest.Item, tier: str) -> bool:
    """`make test` sees a slow folder only if it was asked for, and then runs the cases that have no mark."""
    found = tier_of(case)
    return found == tier or ((tier, found) == ("quick", "slow") and not case.get_closest_marker("slow"))


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """See all cases of each function, which a later hook does not if only some were asked for."""
    cases = yield
    if isinstance(cases, list) and cases:
        _sample(cases)
    return cases


def _sample(cases: Sequence[pytest.Item]) -> None:
    """Apply the marks `sampled` and `slow_sampled` to the cases of one function.

    The collection fails if only `make soak` would run it, unless it gives a reason. A test that rarely runs rots.
    """
    first = cases[0]
    if first.get_closest_marker("sampled"):
        for case in _without(cases, "slow", "soak")[:-1]:
            case.add_marker(pytest.mark.slow)
    if first.get_closest_marker("slow_sampled"):
        *others, last = _without(cases, "soak")
        last.add_marker(pytest.mark.slow)
        for case in others:
            case.add_marker(pytest.mark.soak)
    if not _without(cases, "soak") and not any(
        "reason" in mark.kwargs for mark in first.iter_markers("soak")
    ):
        pytest.fail(
            f"Only `make soak` would run {first.nodeid.partition('[')[0]}. Mark it `slow` or `slow_sampled`. If each "
            "case takes more than 30 s of CPU time, say so with `soak(reason=...)`.",
            pytrace=False,
        )


def _without(cases: Sequence[pytest.Item], *marks: str) -> list[pytest.Item]:
    return [case for case in cases if not any(map(case.get_closest_marker, marks))]
