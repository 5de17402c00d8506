"""The pages of the manual. A page's name is its path without `.md`, such as `operate/backup`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final, NamedTuple

_IN_WHEEL: Final = Path(__file__).with_name("files")
DIRECTORY: Final = _IN_WHEEL if _IN_WHEEL.is_dir() else Path(__file__).parents[3] / "docs"
CHANGELOG: Final = "changelog"
"""The one page that lies outside `docs` in the repository."""
_CHANGELOG_FILE: Final = (DIRECTORY if DIRECTORY == _IN_WHEEL else DIRECTORY.parent) / "CHANGELOG.md"


class Page(NamedTuple):
    """A page or one of its sections, with its text in Markdown."""

    name: str
    text: str

    @property
    def title(self) -> str:
        """The first heading."""
        return self.text.partition("\n")[0].removeprefix("# ")


def page_names() -> list[str]:
    """Return the names of all pages, in the reading order of the index."""
    index = (DIRECTORY / "README.md").read_text("utf-8")
    return [*dict.fromkeys(re.findall(r"\]\((\w+/[\w-]+)\.md", index)), CHANGELOG]


def read_page(name: str) -> Page:
    """Return the page with one of the `page_names`."""
    file = _CHANGELOG_FILE if name == CHANGELOG else DIRECTORY / f"{name}.md"
    return Page(name, file.read_text("utf-8"))
