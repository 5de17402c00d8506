"""Tests that each dependency declares a minimum version, which `make lowest` can install."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest
from packaging.version import Version

from tools.lowest import EXTRAS, ROOT, lowest, pinned

PROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


def test_each_dependency_has_a_lower_bound_that_the_tested_version_satisfies() -> None:
    bounds = lowest(PROJECT)
    assert len(bounds) == len(PROJECT["dependencies"]) + sum(
        len(PROJECT["optional-dependencies"][extra]) for extra in EXTRAS
    )
    tested = pinned((ROOT / "constraints.txt").read_text("utf-8"))
    assert {name: bound for name, bound in bounds.items() if Version(tested[name]) < Version(bound)} == {}


@pytest.mark.parametrize("requirement", ["aiohttp", "aiohttp>3", "aiohttp==3.14.0", "aiohttp>=3.14,<4"])
def test_a_requirement_that_is_not_just_a_lower_bound_is_refused(requirement: str) -> None:
    extras = {extra: [] for extra in EXTRAS}
    with pytest.raises(ValueError, match=f"{requirement}.*pyproject.toml"):
        lowest({"dependencies": [requirement], "optional-dependencies": extras})
