"""Prints the requirements that users install, without their upper bounds, so that pip chooses the newest versions."""

from __future__ import annotations

import re
import sys
import tomllib
from typing import Any

from tools.lowest import ROOT, requirements


def unbounded(project: dict[str, Any]) -> list[str]:
    """Each requirement without its upper bound."""
    return [re.sub(r",<[\d.]+", "", requirement) for requirement in requirements(project)]


def main() -> None:
    """Print the requirements."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    sys.stdout.writelines(f"{requirement}\n" for requirement in unbounded(project))


if __name__ == "__main__":
    main()
