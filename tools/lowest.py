"""Prints pip constraints with the lowest version that pyproject.toml allows for each dependency that users install.

Test tools keep their versions from constraints.txt. Indirect dependencies are left to pip.
"""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[1]
EXTRAS: Final = ("host", "otel", "speed", "jetstream")
"""The extras that users install."""


def requirements(project: dict[str, Any]) -> list[str]:
    """The requirements of the package and of `EXTRAS`."""
    extras = project["optional-dependencies"]
    return [*project["dependencies"], *(each for extra in EXTRAS for each in extras[extra])]


def lowest(project: dict[str, Any]) -> dict[str, str]:
    """The lowest version of each dependency, by name. Raises ValueError for one that has no lower bound."""
    found = {}
    for requirement in requirements(project):
        bound = re.fullmatch(r"([\w.-]+)>=([\d.]+)(,<[\d.]+)?(;.+)?", requirement)
        if bound is None:
            raise ValueError(
                f"write {requirement!r} in pyproject.toml with its lowest version, as name>=1.2.3"
            )
        found[same_name(bound[1])] = bound[2]
    return found


def pinned(constraints: str) -> dict[str, str]:
    """The version of each package in constraints.txt, by name."""
    found = re.findall(r"^([\w.-]+)==(\S+)$", constraints, re.MULTILINE)
    return {same_name(name): version for name, version in found}


def same_name(name: str) -> str:
    """One spelling for each package: `prometheus_client` and `prometheus-client` are the same."""
    return re.sub(r"[-_.]+", "-", name).lower()


def main() -> None:
    """Print the constraints."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    versions = pinned((ROOT / "constraints.txt").read_text("utf-8"))
    tools = [re.split(r"[^\w.-]", tool)[0] for tool in project["optional-dependencies"]["test"]]
    wanted = {name: versions[name] for name in map(same_name, tools)} | lowest(project)
    sys.stdout.writelines(f"{name}=={version}\n" for name, version in wanted.items())


if __name__ == "__main__":
    main()
