"""The aged cluster. Each kind is built once in a process, and each test gets a copy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cache

import pytest

from tests.support.aged.checks import lead
from tests.support.aged.cluster import Cluster
from tests.support.aged.past import COMPACTED, COMPLETE, LEADER, age, upgrade
from tests.support.released.nodes import previous_release

KINDS = ("compacted", "complete", "upgraded")
TIMEOUT_S = 400


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run each test on every kind in `make soak`. `make long-test` runs the first, or the one in the mark `aged`."""
    if "kind" in metafunc.fixturenames:
        mark = metafunc.definition.get_closest_marker("aged")
        kinds = mark.kwargs.get("kinds", KINDS) if mark else KINDS
        in_ci = mark.args[0] if mark and mark.args else kinds[0]
        timeout = pytest.mark.timeout(TIMEOUT_S)
        marks = {kind: [timeout, pytest.mark.slow if kind == in_ci else pytest.mark.soak] for kind in kinds}
        metafunc.parametrize("kind", [pytest.param(kind, marks=marks[kind]) for kind in kinds])


@pytest.fixture(scope="session")
def original(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Cluster]:
    """Returns the stopped cluster of a kind. The kind `to-be-upgraded` still runs the previous release."""

    @cache
    def of(kind: str) -> Cluster:
        home = tmp_path_factory.mktemp(kind)
        if kind == "upgraded":
            cluster = of("to-be-upgraded").copy_to(home / "copy")
            upgrade(cluster)
            return cluster
        if kind in KINDS:
            return age(home, COMPACTED if kind == "compacted" else COMPLETE, None)
        return age(home, COMPLETE, previous_release())

    return of


@pytest.fixture
def cluster(kind: str, original: Callable[[str], Cluster], tmp_path) -> Iterator[Cluster]:
    """The running members board-2, board-3 and board-4, which leads. See `tests.support.aged.past`."""
    made = original(kind).copy_to(tmp_path / "cluster")
    made.release = None
    try:
        made.start(*(made[name] for name in made.roles))
        lead(made, LEADER)
        yield made
    finally:
        made.kill()
        for board in made.boards:  # pytest shows this if the test has failed
            print(f"--- {board.name} at {board.host}", *board.log.splitlines()[-25:], sep="\n")  # noqa: T201
