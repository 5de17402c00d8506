"""Decides which cases of a test function are quick, `slow` or `soak`. CI runs the first two tiers."""

from __future__ import annotations

from collections.abc import Sequence

import pytest


def assign_tiers(cases: Sequence[pytest.Item]) -> None:
    """Apply the marks `sampled` and `slow_sampled` to the cases of one function.

    The collection fails if CI would run none of them, unless the function gives a reason. A test that never runs rots.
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
            f"CI would run no case of {first.nodeid.partition('[')[0]}. Mark it `slow` or `slow_sampled`. If each case "
            "takes more than 30 s of CPU time, say so with `soak(reason=...)`.",
            pytrace=False,
        )


def _without(cases: Sequence[pytest.Item], *marks: str) -> list[pytest.Item]:
    return [case for case in cases if not any(map(case.get_closest_marker, marks))]
