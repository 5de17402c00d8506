"""Tests that each dependency declares the bounds that `make lowest` and `make highest` expect."""

from __future__ import annotations

import tomllib
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tools.highest import unbounded
from tools.lowest import EXTRAS, ROOT, lowest, pinned, requirements

PROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]


def test_each_dependency_has_a_lower_bound_that_the_tested_version_satisfies() -> None:
    bounds = lowest(PROJECT)
    # A library may be required twice, for different platforms, but not with different bounds.
    assert len(bounds) == len({each.partition(";")[0] for each in requirements(PROJECT)})
    tested = pinned((ROOT / "constraints.txt").read_text("utf-8"))
    assert {name: bound for name, bound in bounds.items() if Version(tested[name]) < Version(bound)} == {}


@pytest.mark.parametrize("requirement", ["aiohttp", "aiohttp>3", "aiohttp==3.14.0", "aiohttp<4"])
def test_a_requirement_without_a_lower_bound_is_refused(requirement: str) -> None:
    extras = {extra: [] for extra in EXTRAS}
    with pytest.raises(ValueError, match=f"{requirement}.*pyproject.toml"):
        lowest({"dependencies": [requirement], "optional-dependencies": extras})


@pytest.mark.parametrize("name", ["aiohttp", "paho-mqtt", "nats-py"])
def test_a_library_whose_private_attributes_are_used_ends_at_the_tested_minor_version(name: str) -> None:
    tested = Version(pinned((ROOT / "constraints.txt").read_text("utf-8"))[name])
    (allowed,) = [each.specifier for each in map(Requirement, requirements(PROJECT)) if each.name == name]
    assert tested in allowed
    assert f"{tested.major}.{tested.minor + 1}" not in allowed


def test_the_highest_versions_have_the_same_requirements_without_upper_bounds() -> None:
    for given, freed in zip(requirements(PROJECT), map(Requirement, unbounded(PROJECT)), strict=True):
        assert (freed.name, freed.marker) == (Requirement(given).name, Requirement(given).marker)
        assert [each.operator for each in freed.specifier] == [">="]
