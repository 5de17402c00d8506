"""`make release-check` runs every step, and continues where it was interrupted."""

from __future__ import annotations

import os
import re
import subprocess

import pytest

from tools import release_check, soak
from tools.release_check import TARGETS, fingerprint
from tools.soak_sets import SETS

STEPS = [*TARGETS, *(each.name for each in SETS)]


@pytest.fixture
def project(tmp_path):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("build")
    (tmp_path / "fixed-seeds.txt").touch()
    return tmp_path


@pytest.fixture
def run(project, monkeypatch):
    """Runs the command with steps that do nothing. Returns its exit code, and the seed of each step that began."""
    monkeypatch.setattr(release_check, "ROOT", project)
    monkeypatch.setattr(release_check, "PASSED", project / "build")
    monkeypatch.setattr(soak, "FIXED_SEEDS", project / "fixed-seeds.txt")
    monkeypatch.setenv("REFUSE_SKIPS", "0")

    def run(*arguments, failing="", interrupted=""):
        began = {}

        def step(name, seed=None):
            assert os.environ["REFUSE_SKIPS"] == "1"
            began[name] = seed
            if name == interrupted:
                raise KeyboardInterrupt
            return name != failing

        monkeypatch.setattr(release_check, "run_target", step)
        monkeypatch.setattr(release_check, "run_round", lambda chosen, seed, limit_s: step(chosen.name, seed))
        monkeypatch.setattr("sys.argv", ["release_check", *arguments])
        return release_check.main(), began

    return run


def test_it_continues_with_the_interrupted_step(run, capsys):
    code, began = run(interrupted=STEPS[7])
    assert (code, [*began]) == (130, STEPS[:8])
    assert f"continues with: {', '.join(STEPS[7:])}" in capsys.readouterr().out
    code, began = run()
    assert (code, [*began]) == (0, STEPS[7:])
    assert run() == (0, {})


def test_a_failed_set_hides_no_later_one_and_keeps_its_seed(run):
    code, began = run(failing="nodes")
    assert (code, [*began]) == (1, STEPS)
    assert run(failing="nodes") == (1, {"nodes": began["nodes"]})
    assert soak.FIXED_SEEDS.read_text() == f"nodes {began['nodes']}\n"


def test_a_step_counts_only_for_the_files_with_which_it_passed(run, project):
    for content in ("one", "two"):
        (project / "grüne wiese.py").write_text(content)
        assert [*run("--only=wheel")[1]] == ["wheel"]
    before = fingerprint(project)
    subprocess.run(["git", "-C", project, "add", "."], check=True)
    assert fingerprint(project) == before


def test_every_target_with_tests_is_in_the_gate_or_in_the_release_check():
    targets = re.findall(r"^([\w-]*test):", (soak.ROOT / "Makefile").read_text(), re.MULTILINE)
    in_gate = re.findall(r"^ *stage .* make ([\w-]+)", (soak.ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert "service-test" in targets
    assert {*targets} <= {*in_gate, *TARGETS}
