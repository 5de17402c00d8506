"""Tests that a firmware image contains the project's dependencies, in the versions that are tested."""

from __future__ import annotations

import tomllib
from importlib.metadata import requires
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from shoal_host.image.sources import SOURCES, recipe

ROOT = Path(__file__).parents[2]


def test_an_image_has_all_that_shoald_needs_in_the_tested_versions() -> None:
    pins = (SOURCES / "requirements.txt").read_text().splitlines()[1:]
    assert set(pins) <= set((ROOT / "constraints.txt").read_text().splitlines())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    waiting, needed = project["dependencies"] + extras["zstd"], set()
    while waiting:
        each = Requirement(waiting.pop())
        if each.marker is None or each.marker.evaluate({"extra": "", "python_version": recipe().python}):
            needed.add(canonicalize_name(each.name))
            if each.marker is None or each.marker.evaluate({"extra": ""}):  # Otherwise this Python lacks it.
                waiting += requires(each.name) or []
    # typing-extensions is pinned too, although the dependencies require it only on older versions of Python.
    assert {canonicalize_name(Requirement(pin).name) for pin in pins} == needed | {"typing-extensions"}
