"""Fixtures of the firmware tests: a shared firmware image, and measurements to print after the run."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.processes.emulated_board import shoal_command

FIGURES: list[str] = []

os.environ.pop("SSL_CERT_FILE", None)  # these tests download packages, so use the default CAs


def pytest_terminal_summary(terminalreporter) -> None:
    terminalreporter.section("figures")
    for line in FIGURES:
        terminalreporter.line(line)


@pytest.fixture(scope="session")
def figure() -> Callable[[str], None]:
    return FIGURES.append


@pytest.fixture(scope="session")
def image(tmp_path_factory: pytest.TempPathFactory, figure) -> Path:
    file, started_s = tmp_path_factory.mktemp("image") / "1.img", time.monotonic()
    options = ("--board", "qemu-virt-arm64", "--version", "1", "--output", file, "--json")
    built = json.loads(shoal_command("image", "build", *options, cwd=file.parent))
    figure(f"first build, with the cache as it was found: {time.monotonic() - started_s:.0f} s")
    figure(f"image: {built['bytes'] / 1e6:.0f} MB, of which {built['used_bytes'] / 1e6:.0f} MB are used")
    return file
