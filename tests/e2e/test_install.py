"""The installation methods in the quick start work in an empty environment."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest

ROOT = Path(__file__).parents[2]
PROGRAM = """
import shoal.sync
from shoal import NO_STREAM, NewEvent
with shoal.sync.open("main", data_dir="./data") as store:
    store.streams.append("s", NO_STREAM, [NewEvent("t", 1)])
    print(store.streams.read("s")[0].data)
"""


@pytest.mark.slow_sampled
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "source",
    ["shoal[host] @ file://{}", "shoal[host] @ git+file://localhost{}", "wheel"],
    ids=["files", "git", "wheel"],
)
def test_shoal_is_installed_from_a_clone_a_git_url_and_a_wheel(tmp_path: Path, source: str) -> None:
    if "git+" in source and not (ROOT / ".git").exists():
        pytest.skip("this directory is not a git repository")
    # pip splits a path at its spaces, and needs the system's certificates, which tests/conftest.py hides.
    environ = {**os.environ, "PIP_CONSTRAINT": (ROOT / "constraints.txt").as_uri(), "PIP_COMPILE": "0"}
    del environ["SSL_CERT_FILE"]

    def run(*command: str) -> str:
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run(sys.executable, "-m", "venv", "env")
    if source == "wheel":
        run("env/bin/pip", "wheel", "--no-deps", str(ROOT))
        source = f"{next(tmp_path.glob('shoal-*.whl'))}[host]"
    run("env/bin/pip", "install", "--quiet", source.format(quote(str(ROOT))))
    assert run("env/bin/python", "-c", PROGRAM) == "1\n"
    assert run("env/bin/shoal", "--version").startswith("shoal, version")
    assert run("env/bin/shoal", "manual", "operate/backup").startswith("Backups and repair\n")

    # The advice for a missing extra works outside the clone, and leaves shoal as it was installed.
    (origin,) = tmp_path.glob("env/lib/*/site-packages/shoal-*.dist-info/direct_url.json")
    before = origin.read_text()
    needs_extra = ("env/bin/python", "-c", "import shoal.adapters.eventsourcing")
    refused = subprocess.run(needs_extra, cwd=tmp_path, capture_output=True, text=True, check=False)
    run("sh", "-c", refused.stderr.rpartition("Run: ")[2])
    run(*needs_extra)
    assert origin.read_text() == before
