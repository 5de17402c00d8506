"""`make long-test` and `make release-check` run every step, and continue where they were interrupted."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys

import pytest

from tests.support import ROOT
from tests.support.waiting import eventually_sync
from tools import long_test, release_check, soak, steps

pytestmark = pytest.mark.slow

LONG_STEPS = [*long_test.long_steps()]
RELEASE_STEPS = [*release_check.release_steps("1.0.0")]
both_checks = pytest.mark.parametrize(
    ("tool", "names"), [(long_test, LONG_STEPS), (release_check, RELEASE_STEPS)], ids=["long", "release"]
)


def commit(project):
    git = ["git", "-C", project, "-c", "user.name=Test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "add", "."], check=True)
    subprocess.run([*git, "commit", "--quiet", "--allow-empty", "--no-gpg-sign", "-m", "Change"], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)[:8]


@pytest.fixture
def project(tmp_path, monkeypatch):
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("build")
    (tmp_path / "fixed-seeds.txt").touch()
    commit(tmp_path)
    monkeypatch.setattr(steps, "ROOT", tmp_path)
    monkeypatch.setattr(soak, "FIXED_SEEDS", tmp_path / "fixed-seeds.txt")
    monkeypatch.setattr(long_test, "PASSED", tmp_path / "build/long")
    monkeypatch.setattr(release_check, "PASSED", tmp_path / "build/release")
    monkeypatch.setattr(release_check, "__version__", "1.0.0")
    monkeypatch.setattr(long_test, "PACKAGES", ())
    monkeypatch.setattr(long_test.shutil, "which", lambda name: name == "npm")
    monkeypatch.setattr(os, "environ", {**os.environ, "REFUSE_SKIPS": "0"})
    return tmp_path


@pytest.fixture
def run(project, monkeypatch):
    """Runs a check with steps that do nothing. Returns its exit code, and the seed of each step that began."""

    def run(tool, *only, failing="", interrupted="", meanwhile=lambda: None):
        began = {}

        def step(name, seed=None):
            assert os.environ["REFUSE_SKIPS"] == "1"
            began[name] = seed
            meanwhile()
            if name == interrupted:
                raise KeyboardInterrupt
            return name != failing

        def run_tier(tier, folder="cases"):
            return step(f"{tier}-{folder.rpartition('/')[2]}")

        monkeypatch.setattr(long_test, "run_tier", run_tier)
        for module in (long_test, release_check):
            monkeypatch.setattr(module, "run", lambda _make, target: step(target))
        monkeypatch.setattr(release_check, "run_round", lambda chosen, seed, limit_s: step(chosen.name, seed))
        monkeypatch.setattr("sys.argv", ["check", *(("--only", *only) if only else ())])
        return tool.main(), began

    return run


@both_checks
def test_it_continues_with_the_interrupted_step(run, capsys, tool, names):
    code, began = run(tool, interrupted=names[7])
    assert (code, [*began]) == (130, names[:8])
    assert f"continues with: {', '.join(names[7:])}" in capsys.readouterr().out
    code, began = run(tool)
    assert (code, [*began]) == (0, names[7:])


def test_a_long_test_that_has_passed_starts_afresh(run):
    assert run(long_test, failing="page-test")[0] == 1
    assert run(long_test, "page-test") == (0, {"page-test": None})
    for _ in range(2):
        assert run(long_test) == (0, dict.fromkeys(LONG_STEPS))


def test_a_step_that_ran_alone_is_not_left_out_of_a_later_long_test(run):
    assert run(long_test, "long-sim", "page-test", failing="page-test")[0] == 1
    assert [*run(long_test)[1]] == LONG_STEPS


def test_the_release_check_begins_with_a_whole_long_test_of_its_own(run):
    run(long_test, interrupted=LONG_STEPS[3])
    assert [*run(release_check)[1]][: len(LONG_STEPS)] == LONG_STEPS


def test_a_failed_set_hides_no_later_one_and_keeps_its_seed_after_a_correction(run, project):
    code, began = run(release_check, failing="nodes")
    assert (code, [*began]) == (1, RELEASE_STEPS)
    (project / "grüne wiese.py").touch()
    commit(project)
    assert run(release_check, failing="nodes") == (1, {"nodes": began["nodes"]})
    assert soak.FIXED_SEEDS.read_text() == f"nodes {began['nodes']}\n"


def test_a_new_version_has_a_new_seed_and_no_passed_steps(run, monkeypatch):
    _, first = run(release_check)
    assert run(release_check) == (0, {})
    monkeypatch.setattr(release_check, "__version__", "1.0.1")
    _, second = run(release_check)
    assert [*second] == RELEASE_STEPS
    assert second["nodes"] != first["nodes"]


@pytest.mark.parametrize(("version", "warns"), [("0.8.0", True), ("99.0.0", False)])
def test_a_version_that_was_not_raised_is_reported(run, monkeypatch, capsys, version, warns):
    monkeypatch.setattr(release_check, "__version__", version)
    run(release_check, "wheel")
    assert ("raise the version" in capsys.readouterr().out) == warns


@pytest.mark.parametrize("ending", ["failing", "interrupted"])
def test_a_repeated_step_counts_only_if_it_passes_again(run, ending):
    run(release_check)
    code, began = run(release_check, "wheel", **{ending: "wheel"})
    assert code != 0
    assert [*began] == [*run(release_check)[1]] == ["wheel"]


def test_the_summary_names_the_commit_on_which_each_step_passed(run, project, capsys):
    first = commit(project)
    run(release_check, "wheel", "lowest")
    second = commit(project)
    run(release_check, "wheel")
    run(release_check, "nodes", meanwhile=(project / "new.py").touch)
    capsys.readouterr()
    run(release_check, "salvage")
    assert dict(re.findall(r"^(\w+) +passed in \S+ on (.*)", capsys.readouterr().out, re.MULTILINE)) == {
        "lowest": first,
        "wheel": second,
        "nodes": f"{second}, which became {second} with changes",
        "salvage": f"{second} with changes",
    }


@both_checks
def test_missing_packages_are_named_before_any_step(run, project, monkeypatch, capsys, tool, names):
    query = project / "dpkg-query"
    query.write_text("#!/bin/sh\necho 'here installed\nremoved config-files'")
    query.chmod(0o755)
    (project / "packages").write_text("# A comment.\nhere removed\nunknown")
    monkeypatch.setattr(long_test, "PACKAGES", [project / "packages"])
    monkeypatch.setattr(long_test.shutil, "which", lambda name: name == "dpkg-query")
    monkeypatch.setattr(subprocess, "check_output", with_programs_in(project))
    assert run(tool) == (1, {})
    assert capsys.readouterr().out == "Run first: apt install --no-install-recommends removed unknown npm\n"
    assert run(tool, names[0]) == (0, {names[0]: None})


def with_programs_in(folder):
    check_output, environ = subprocess.check_output, {"PATH": f"{folder}:{os.environ['PATH']}"}
    return lambda command, **options: check_output(command, env=environ, **options)


def start_check(recipe, folder, environ):
    """Starts a process that checks one real target of a Makefile."""
    (folder / "Makefile").write_text(f"step:\n\t{recipe}\n")
    script = """
import sys, pathlib
from tools import steps
steps.ROOT = pathlib.Path(sys.argv[1])
sys.exit(steps.check("check", {"step": lambda: steps.run("make", "step")}, steps.ROOT / "passed", []))
"""
    command = [sys.executable, "-c", script, folder]
    return subprocess.Popen(command, cwd=ROOT, env=os.environ | environ, start_new_session=True)


def test_the_options_of_the_caller_cannot_make_a_step_pass(tmp_path):
    environ = {"MAKEFLAGS": "i -- ONLY=step", "ONLY": "step", "ARGS": "-kx", "PYTEST_ADDOPTS": "--co"}
    with start_check('echo "$(ONLY)$(ARGS)$(PYTEST_ADDOPTS)" >seen; false', tmp_path, environ) as check:
        assert check.wait() == 1
    assert (tmp_path / "seen").read_text() == "\n"


def test_a_step_can_clean_up_after_ctrl_c_and_has_not_passed(tmp_path):
    recipe = "trap 'sleep 1; touch cleaned; exit 0' INT; touch begun; while :; do sleep 0.1; done"
    with start_check(recipe, tmp_path, {}) as check:
        eventually_sync((tmp_path / "begun").exists)
        os.killpg(check.pid, signal.SIGINT)
        assert check.wait() == 130
    assert (tmp_path / "cleaned").exists()
    assert not (tmp_path / "passed/step").exists()


def test_every_target_with_tests_is_in_the_gate_or_in_the_release_check():
    targets = re.findall(r"^([\w-]*test):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    in_gate = re.findall(r"^ *stage .* make ([\w-]+)", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert "service-test" in targets
    assert {*targets} <= {*in_gate, "long-test", *RELEASE_STEPS}


def test_no_step_replaces_another_of_the_same_name():
    lists = (long_test.LONG_FOLDERS, long_test.TARGETS, ["release-cases"], release_check.TARGETS, soak.SETS)
    assert len(RELEASE_STEPS) == sum(map(len, lists))
