"""Lists the software in an image: its software bill of materials, in the CycloneDX format."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from importlib.metadata import Distribution
from pathlib import Path
from typing import Final
from urllib.parse import quote

import shoal
from shoal.firmware.release import Release

SBOM_FILE: Final = "etc/shoal/sbom.json"

Component = dict[str, str]


def debian_components(packages: Path, used_files: AbstractSet[str]) -> Iterator[Component]:
    """Yield a component for each Debian package that contains at least one of `used_files`."""
    for listing in sorted(packages.iterdir()):
        heading, *files = listing.read_text("utf-8").splitlines()
        if any(file.removeprefix("./") in used_files for file in files):
            name, version, architecture = heading.split()
            yield _component(
                name, version, f"pkg:deb/debian/{quote(name)}@{quote(version)}?arch={architecture}"
            )


def python_components(wheels: Path) -> Iterator[Component]:
    """Yield a component for each Python package that is installed in the directory `wheels`."""
    for found in map(Distribution.at, sorted(wheels.glob("*.dist-info"))):
        name = found.name.lower().replace("_", "-")
        yield _component(name, found.version, f"pkg:pypi/{name}@{quote(found.version)}")


def make_sbom(release: Release, components: Iterable[Component]) -> bytes:
    """Return the SBOM as JSON. It omits the timestamp and serial number, to keep the image reproducible."""
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "component": {"type": "firmware", "name": release.compatible, "version": release.version}
        },
        "components": [{"type": "application", "name": "shoal", "version": shoal.__version__}, *components],
    }
    return json.dumps(document, indent=1).encode() + b"\n"


def _component(name: str, version: str, purl: str) -> Component:
    return {"type": "library", "name": name, "version": version, "purl": purl}
