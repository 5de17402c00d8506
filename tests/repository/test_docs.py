"""Checks that the docs match the code: generated sections are current, and config keys, commands and links exist."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from shoal.__main__ import parser, read_config
from shoal.config import CONFIGURATION
from tests.repository.test_conventions import project_files
from tools.manual import DOCS, SECTIONS, parts

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"


@pytest.mark.parametrize(("page", "name"), SECTIONS)
def test_generated_parts_are_up_to_date(page: str, name: str) -> None:
    assert parts(page, name)[1] == SECTIONS[page, name](), "run `make reference` and commit the page"


def test_variables_are_named_by_the_rule_that_the_manual_gives() -> None:
    for key in CONFIGURATION:
        assert key.variable == "SHOAL_" + key.path.replace(".", "_").upper()


DOCUMENTS = [
    path
    for pattern in (
        "*.md",
        "docs/**/*.md",
        "host_tools/**/*.md",
        "buildroot/*.md",
        "nerves-like-image/*.md",
    )
    for path in sorted(ROOT.glob(pattern))
]


def prose_of(document: Path) -> str:
    """The text without its fenced blocks, in which `#` begins a comment and not a heading."""
    return re.sub(r"^```.*?^```$", "", document.read_text(), flags=re.MULTILINE | re.DOTALL)


def links_in(document: Path) -> Iterator[tuple[Path, str]]:
    """Yields the file and the anchor of each link within the repository. The anchor may be empty."""
    for link in re.findall(r"\]\(([^)\s]+)[^)]*\)", prose_of(document)):
        if "://" not in link:
            target, _, anchor = link.partition("#")
            yield (document.parent / (target or document.name)).resolve(), anchor


def anchors_in(document: Path) -> set[str]:
    headings = re.findall(r"^#+ (.*)", prose_of(document), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(document: Path) -> list[tuple[Path, str]]:
    return [
        (target, anchor)
        for target, anchor in links_in(document)
        if not target.exists() or (anchor and anchor not in anchors_in(target))
    ]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_find_their_files_and_headings(document: Path) -> None:
    assert broken_links(document) == []


def test_a_missing_file_or_heading_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page"
    page.write_text(
        "## The `tail` call\n```sh\n# comment\n```\n"
        "[a](#the-tail-call) [b](page#the-tail-call) [c](gone) [d](page#gone) [e](#comment)\n"
    )
    found = [(target.name, anchor) for target, anchor in broken_links(page)]
    assert found == [("gone", ""), ("page", "gone"), ("page", "comment")]


def test_the_index_lists_every_page() -> None:
    index = DOCS / "README.md"
    listed = {target for target, _ in links_in(index)}
    assert {page.resolve() for page in DOCS.rglob("*.md") if page != index} - listed == set()


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_tests_and_modules_that_are_named_exist(document: Path) -> None:
    for name in re.findall(
        r"`((?:tests|tools|core|device|host_tools)/[\w./-]+\.(?:py|md))`", document.read_text()
    ):
        assert (ROOT / name).exists(), name


def test_named_test_functions_exist() -> None:
    there = "\n".join(path.read_text() for path in ROOT.glob("tests/**/test_*.py"))
    for document in DOCUMENTS:
        for name in re.findall(r"`(?:[\w./]+::)?(test_\w+)`", document.read_text()):
            assert f"def {name}(" in there, f"{document}: {name}"


def shoald_commands() -> Iterator[tuple[str, dict[str, str]]]:
    """Each command that starts `shoald` in the manual, with the variables that are set before it."""
    for page in (README, *DOCS.rglob("*.md")):
        for block in re.findall(r"^```\w*[^\n]*\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
            variables = dict(re.findall(r"\b(SHOAL_\w+)=(\S+)", block))
            for line in re.findall(r"^(?:\S*/)?shoald (--.*)$", block, re.MULTILINE):
                if "..." not in line and "--config" not in line:
                    yield line, variables


@pytest.mark.parametrize(("line", "variables"), list(shoald_commands()))
def test_the_configurations_that_the_manual_gives_are_accepted(line: str, variables: dict[str, str]) -> None:
    """The manual's `shoald` command lines are valid. The files that they refer to need not exist."""
    arguments = vars(parser().parse_args(shlex.split(line, comments=True)))
    assert read_config(arguments, variables).data_dir is not None


def test_readme_begins_with_the_picture_and_the_commands() -> None:
    text = README.read_text()
    first_screen = "\n".join(text.splitlines()[:25])
    assert re.search(
        r"docs/page\.png.*^git clone .*^make run$.*^make test$", first_screen, re.DOTALL | re.MULTILINE
    )


def test_readme_has_three_commands_that_the_makefile_has() -> None:
    makefile = (ROOT / "Makefile").read_text()
    blocks = re.findall(r"```sh (\w+)\n(?:git clone .*\n)?make (\w+)\n", README.read_text())
    assert blocks == [("run", "run"), ("test", "test"), ("demo", "demo")]
    for _, target in blocks:
        assert re.search(rf"^{target}:", makefile, re.MULTILINE)
    assert re.search(r"^ *stage .* as_user make test$", (ROOT / ".ci/run").read_text(), re.MULTILINE)


def wrong_citations(text: str) -> Iterator[str]:
    """Yields what `text` cites and the manual lacks: a page, an anchor, or a heading in quotes before its page."""
    text = re.sub(r'"\s*\n\s*f?"', "", text)  # A message may continue in the next string.
    text = re.sub(r"`shoal manual (\w+/[\w-]+)`", r"docs/\g<1>.md", text)
    for heading, name, anchor in re.findall(r"(?:'([^'\n]+)' in )?\bdocs/([\w/-]+\.md)(?:#([\w-]+))?", text):
        page = DOCS / name
        if not page.exists():
            yield name
        elif anchor and anchor not in anchors_in(page):
            yield anchor
        elif heading and f"# {heading}\n" not in prose_of(page):
            yield heading


def test_the_pages_and_headings_that_the_source_cites_exist() -> None:
    sources = (path for path in project_files() if path.relative_to(ROOT).parts[0] != "tests")
    cited = {(path.name, name) for path in sources for name in wrong_citations(path.read_text("utf-8"))}
    assert cited == set()


def test_a_wrong_citation_is_found() -> None:
    text = """docs/operate/gone.md docs/operate/backup.md#gone docs/operate/backup.md#damaged-data
        "see 'Damaged data' in docs/operate/backup.md, or 'Damage' "
        "in `shoal manual operate/backup`"
    """
    assert list(wrong_citations(text)) == ["operate/gone.md", "gone", "Damage"]
