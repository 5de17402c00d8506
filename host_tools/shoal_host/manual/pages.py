"""The pages of the manual. A page's name is its path without `.md`, such as `operate/backup`."""

from __future__ import annotations

import re
from difflib import get_close_matches
from pathlib import Path
from typing import Final, NamedTuple

from shoal.errors import NotFound

_IN_WHEEL: Final = Path(__file__).with_name("files")
DIRECTORY: Final = _IN_WHEEL if _IN_WHEEL.is_dir() else Path(__file__).parents[3] / "docs"


class Page(NamedTuple):
    """One page, with its text in Markdown."""

    name: str
    text: str

    @property
    def title(self) -> str:
        """The first heading."""
        return self.text.partition("\n")[0].removeprefix("# ")


def page_names() -> list[str]:
    """Return the names of all pages, in the reading order of the index."""
    index = (DIRECTORY / "README.md").read_text("utf-8")
    return [*dict.fromkeys(re.findall(r"\]\((\w+/[\w-]+)\.md", index))]


def read_page(name: str) -> Page:
    """Return the page with one of the `page_names`."""
    return Page(name, (DIRECTORY / f"{name}.md").read_text("utf-8"))


def resolve(typed: str, names: list[str]) -> str:
    """Return the name that the user means. Without a folder, that is the first in reading order. Raises NotFound."""
    # Nodes of earlier releases cite a page by its path in the repository.
    wanted = typed.lower().replace("\\", "/").partition("#")[0].removeprefix("docs/").removesuffix(".md")
    for name in names:
        if wanted in (name, _stem(name)):
            return name
    stems = get_close_matches(_stem(wanted), set(map(_stem, names)), cutoff=0.7)
    similar = [name for name in names if _stem(name) in stems]
    guess = f"did you mean {' or '.join(similar)}? " if similar else ""
    raise NotFound(f"the manual has no page {typed!r}; {guess}`shoal manual` lists all pages", page=typed)


def _stem(name: str) -> str:
    return name.rpartition("/")[2]
