"""The project's conventions that no linter checks. CONTRIBUTING.md gives the reasons for them."""

from __future__ import annotations

import ast
import re
import tomllib
from collections.abc import Iterable, Iterator
from graphlib import TopologicalSorter
from itertools import chain
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = ("core", "docs", "device", "host_tools", "tests", "tools", "buildroot", "nerves-like-image", ".ci")
SOURCES = ("core", "device", "host_tools")
BINARY = {".png", ".pyc", ".so", ".xz"}

# The patterns are written in pieces, so that they do not match this file.
POSTPONED = re.compile(r"\b(" + "|".join(("TO" + "DO", "FIX" + "ME", "XX" + "X", "HA" + "CK")) + r")\b")
ELSEWHERE = re.compile(
    "|".join(("/wo" + "rk/", "/fa" + "rm/", "/ro" + "ot/", "/ho" + "me/", "fi" + "le:///"))
    + r"|https?://[^\s\"']*(/sim" + r"ple\b|regi" + r"stry\.)"
)  # fmt: skip


def project_files() -> Iterator[Path]:
    """Every text file that belongs to the project."""
    not_ours = (".coverage", ".git")  # In a linked worktree, .git is a file.
    ours = (path for path in ROOT.iterdir() if path.is_file())
    yield from (path for path in ours if path.name == ".gitignore" or not path.name.startswith(not_ours))
    for folder in FOLDERS:
        for path in (ROOT / folder).rglob("*"):
            if path.is_file() and "__pycache__" not in path.parts and path.suffix not in BINARY:
                yield path


def python_files(folders: Iterable[str] = (*SOURCES, "tests", "tools")) -> Iterator[Path]:
    for folder in folders:
        yield from (ROOT / folder).rglob("*.py")


def where(path: Path, line: int | None = None) -> str:
    name = str(path.relative_to(ROOT))
    return name if line is None else f"{name}:{line}"


def lines_matching(pattern: re.Pattern[str]) -> list[str]:
    found = []
    for path in project_files():
        text = path.read_text(encoding="utf-8")
        found += [where(path, text.count("\n", 0, hit.start()) + 1) for hit in pattern.finditer(text)]
    return found


@pytest.mark.slow
def test_every_named_document_exists() -> None:
    """Every Markdown file that is mentioned in the project must exist in the repository."""
    here = {path.name for path in project_files()}
    named = re.compile(r"(?<![\w*./-])[\w-]+\.md\b")
    missing = [
        f"{where(path)}: {name}"
        for path in project_files()
        for name in named.findall(path.read_text(encoding="utf-8"))
        if name not in here
    ]
    assert missing == []


@pytest.mark.slow
def test_nothing_is_postponed_in_a_comment() -> None:
    assert lines_matching(POSTPONED) == []


@pytest.mark.slow
def test_no_path_of_one_machine_and_no_registry_address() -> None:
    assert lines_matching(ELSEWHERE) == []


@pytest.mark.slow
def test_errors_are_set_on_futures_only_through_the_shared_helper() -> None:
    """The helper marks the error as retrieved.

    Otherwise asyncio would log it if the waiting task had been cancelled.
    """
    own = {"core/shoal/base/futures.py"}
    found = {where(path) for path in python_files(SOURCES) if ".set_exception(" in path.read_text("utf-8")}
    assert found == own


def test_no_regular_expression_has_a_possessive_group() -> None:
    """They match wrongly on Debian 12, but not on an updated system. Use `shoal.base.patterns.repeated`.

    A placeholder in an f-string may stand for a group too.
    """
    possessive = re.compile(r"(?<!\\)[)}](?:[*+?]|\{+[\d,]+\}+)\+")
    assert [place for place in lines_matching(possessive) if ".py:" in place] == []


def test_connections_are_aborted_only_through_the_shared_helper() -> None:
    """On Debian 12, the method raises an error if a TLS connection is closed. A tunnel is shoal's own transport."""
    direct = re.compile(r"(?<!tunnel)\.abort(?!\(error\))\b")
    found = {where(path) for path in python_files(SOURCES) if direct.search(path.read_text("utf-8"))}
    # A microcontroller cannot import the helper. Its client never closes a connection in another way.
    assert found == {"core/shoal/base/transports.py", "device/shoal_mp/transport.py"}


@pytest.mark.slow
def test_structs_that_can_reach_an_error_are_tracked_by_the_garbage_collector() -> None:
    """An error refers to the frames that it passed. A cycle through a struct with `gc=False` is never freed."""
    assert not [
        where(path, node.lineno)
        for path in python_files(SOURCES)
        if "gc=False" in (text := path.read_text("utf-8"))
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.ClassDef) and "gc=False" in map(ast.unparse, node.keywords)
        for field in node.body
        if isinstance(field, ast.AnnAssign)
        and re.search("Future|Task|Callable|Done|Pending|Error|Exception", ast.unparse(field.annotation))
    ]


def test_every_folder_with_modules_is_a_package_that_ships_its_types() -> None:
    folders = {
        path.parent for path in python_files(SOURCES) if not path.is_relative_to(ROOT / "device/examples")
    }
    assert [where(folder) for folder in folders if not (folder / "__init__.py").is_file()] == []
    tops = [folder for folder in folders if folder.parent.parent == ROOT]
    assert [where(folder) for folder in tops if not (folder / "py.typed").is_file()] == []


def test_every_dependency_is_pinned_exactly() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    wanted = [*project["dependencies"], *chain.from_iterable(project["optional-dependencies"].values())]
    pins = [
        line
        for line in (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
        if line and not line.startswith("#")
    ]
    assert [pin for pin in pins if not re.fullmatch(r"[\w.-]+==[\w.]+", pin)] == []
    pinned = {normal(pin.partition("==")[0]) for pin in pins} | {project["name"]}
    assert [name for name in wanted if normal(re.split(r"[\[<>=]", name)[0]) not in pinned] == []


def normal(name: str) -> str:
    """A distribution's normalized name (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


def test_no_modules_of_the_node_import_each_other_in_a_circle() -> None:
    """Imports in functions and those for type checking count too."""
    imports = {
        ".".join(path.relative_to(ROOT / "core").with_suffix("").parts): {
            name
            for node in ast.walk(ast.parse(path.read_bytes()))
            if isinstance(node, ast.ImportFrom | ast.Import)
            for each in node.names
            for name in (
                [each.name] if isinstance(node, ast.Import) else [node.module, f"{node.module}.{each.name}"]
            )
        }
        for path in (ROOT / "core/shoal/node").rglob("*.py")
    }
    assert "shoal.node.jobs" in imports["shoal.node.node"]
    TopologicalSorter(imports).prepare()
