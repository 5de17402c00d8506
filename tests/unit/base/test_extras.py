"""The command that error messages give for a missing extra. tests/e2e/test_install.py runs it."""

from __future__ import annotations

import os
import shlex
import sys
from importlib import metadata
from pathlib import Path

import pytest

from shoal.base import extras
from shoal.base.extras import install_command

METADATA = """Name: shoal
Requires-Dist: aiohttp>=3
Requires-Dist: click>=8,<9; extra == 'host'
Requires-Dist: zstd>=1; (python_version < '3.14') and extra == 'host'
Requires-Dist: pytest; extra == 'ghost'
"""
LIBRARIES = ["click>=8,<9", "zstd>=1; (python_version < '3.14')"]
PYTHON = "/opt/a b/env/bin/python"


@pytest.fixture(autouse=True)
def _installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shoal-1.dist-info").mkdir()
    (tmp_path / "shoal-1.dist-info/METADATA").write_text(METADATA)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "executable", PYTHON)
    monkeypatch.delenv("SUDO_UID", raising=False)


def test_the_libraries_of_the_extra_are_installed_for_this_python() -> None:
    assert shlex.split(install_command("host")) == [PYTHON, "-m", "pip", "install", *LIBRARIES]


def test_a_service_that_may_not_change_its_installation_advises_sudo(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert shlex.split(install_command("host"))[:2] == ["sudo", PYTHON]


def test_an_environment_without_pip_gets_a_command_of_uv(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extras, "find_spec", lambda _: None)
    assert shlex.split(install_command("host")) == ["uv", "pip", "install", "--python", PYTHON, *LIBRARIES]


def test_sources_that_were_never_installed_refer_to_the_clone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata.Distribution, "discover", lambda **_: iter(()))
    assert install_command("host").startswith("pip install '.[host]'  # in your clone")
