"""Finds what `shoal manual NAME` shows: a page, or the section that explains an error code or a kind of finding."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import Final

from shoal.errors import NotFound
from shoal_host.manual.pages import Page, page_names, read_page

_CATALOGUES: Final = {"reference/errors": "error", "reference/findings": "finding"}
"""The pages that have a section for each name, and what they call such a name."""
_SECTION: Final = re.compile(r"^### `([a-z-]+)`\n(.*?)(?=^##|\Z)", re.MULTILINE | re.DOTALL)


def explanations() -> list[tuple[str, Page]]:
    """Return each error code and each kind of finding, with its section. A name such as `disk-full` is both."""
    return [
        (name, Page(f"{page}#{name}", f"# The {noun} {name}\n{text.rstrip()}\n"))
        for page, noun in _CATALOGUES.items()
        for name, text in _SECTION.findall(read_page(page).text)
    ]


def look_up(typed: str) -> list[Page]:
    """Return the page that the user means, followed by the explanations of that name. Raises NotFound.

    A page's name without a folder means the first such page in reading order.
    """
    # People also name a page by its path in the repository.
    wanted = typed.lower().replace("\\", "/").partition("#")[0].removeprefix("docs/").removesuffix(".md")
    pages = page_names()
    explained = explanations()
    found = [read_page(name) for name in pages if wanted in (name, _stem(name))][:1]
    found += [section for name, section in explained if _letters(name) == _letters(wanted)]
    if found:
        return found
    guess = _guess(wanted, [*pages, *dict(explained)])
    raise NotFound(
        f"the manual has no page, error or finding {typed!r}; {guess}`shoal manual` lists all pages",
        page=typed,
    )


def _letters(name: str) -> str:
    """A traceback shows the class `TooBusy` in place of the code `too-busy`."""
    return re.sub("[-_ ]", "", name.removeprefix("shoal.errors."))


def _guess(wanted: str, names: Sequence[str]) -> str:
    stems = get_close_matches(_stem(wanted), set(map(_stem, names)), cutoff=0.7)
    similar = [name for name in names if _stem(name) in stems]
    return f"did you mean {' or '.join(similar)}? " if similar else ""


def _stem(name: str) -> str:
    return name.rpartition("/")[2]
