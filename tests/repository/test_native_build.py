"""Tests that the optional C extension is rebuilt when its sources change, and never makes `make` fail."""

from __future__ import annotations

import shutil
import sysconfig
from pathlib import Path

import pytest

from tools.build_native import build

HEADERS = Path(sysconfig.get_path("include"))
needs_compiler = pytest.mark.skipif(
    not (shutil.which("cc") and (HEADERS / "Python.h").exists()),
    reason="needs a C compiler and Python's headers",
)


@pytest.fixture
def target(tmp_path: Path) -> Path:
    """Returns the path of an outdated shared library, next to C sources that it does not match."""
    (tmp_path / "one.c").write_text(
        '#include "one.h"\n__attribute__((used)) const char d[] = SOURCE_DIGEST;\n'
    )
    (tmp_path / "one.h").write_text("")
    (tmp_path / "built.so").write_text("stale")
    return tmp_path / "built.so"


def test_without_a_compiler_a_stale_build_is_removed_and_the_reason_is_given(target: Path) -> None:
    assert "no C compiler" in build(target.parent, target, ["no-such-compiler"], HEADERS)
    assert not target.exists()


def test_missing_headers_are_named(target: Path) -> None:
    assert "python3-dev" in build(target.parent, target, ["true"], target.parent)


@needs_compiler
def test_only_changed_sources_are_compiled_again(target: Path) -> None:
    assert build(target.parent, target, ["cc"], HEADERS) is None
    assert build(target.parent, target, ["false"], HEADERS) is None
    (target.parent / "one.h").write_text("/* changed */")
    assert "compiler failed" in build(target.parent, target, ["false"], HEADERS)
    assert not target.exists()
