"""The gate reports every stage, and lets no test drop out of it unnoticed."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support import ROOT
from tests.support.waiting import equal_to, eventually_sync

pytestmark = pytest.mark.slow


def start(script, cwd):
    command = [
        "bash",
        "-euo",
        "pipefail",
        "-c",
        f'source "$0"\n{script}',
        ROOT / ".ci/stages.sh",
        sys.executable,
    ]
    return subprocess.Popen(command, cwd=cwd, stdout=subprocess.PIPE, text=True)


def gate(script, cwd):
    with start(script, cwd) as process:
        output, _ = process.communicate()
    return process.returncode, output


def test_a_failing_stage_hides_no_later_one(tmp_path):
    script = """
        stage first false; stage second echo '== 3 passed in 0.1s =='
        stage killed sh -c 'kill -KILL $$'; stage last echo '== 14 passed, 1 skipped in 2.0s =='
    """
    code, output = gate(script, tmp_path)
    results = {
        name: result for result, name in re.findall(r"^[ \d:]+(ok|FAILED) +(.*)", output, re.MULTILINE)
    }
    assert results == {"first": "FAILED", "second": "ok", "killed": "FAILED", "last": "ok"}
    assert (code, output.splitlines()[-1]) == (1, "17 passed, 2 failed")


@pytest.mark.parametrize("script", ["cd missing; stage fine true", "stage fine true; false"])
def test_a_failure_outside_a_stage_fails_the_gate(script, tmp_path):
    code, output = gate(script, tmp_path)
    assert (code, output.splitlines()[-1]) == (1, "0 passed, 1 failed")


def test_stages_run_in_turn_and_each_has_its_own_cpu_time(tmp_path):
    script = """
        stage busy "$1" -c 'import os\nwhile os.times().user < 1.1: sum(range(99999))\nopen("ended", "w")'
        stage idle cat ended
    """
    code, output = gate(script, tmp_path)
    assert code == 0
    assert {*re.findall(r"(\S+)  ok +(\w+)", output)} == {("0:00", "idle"), ("0:01", "busy")}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interruption_ends_the_stage_and_leaves_nothing(number, tmp_path):
    script = """
        stage long sh -c "echo so far; echo $work \\$\\$ >begun; exec sleep 600"; stage next touch next
    """
    with start(script, tmp_path) as process:
        work, pid = eventually_sync((tmp_path / "begun").read_text, ignoring=FileNotFoundError).split()
        eventually_sync(psutil.Process(int(pid)).cmdline, equal_to(["sleep", "600"]))
        process.send_signal(number)
        output, _ = process.communicate()
    assert process.returncode != 0
    assert "so far\n" in output
    assert not psutil.pid_exists(int(pid))
    assert not Path(work).exists()
    assert not (tmp_path / "next").exists()


def test_a_second_interruption_kills_a_stage_that_ignores_the_first(tmp_path):
    stubborn = 'trap "touch ignored" INT; echo $$ >begun; while :; do sleep 0.1; done'
    with start(f"stage long sh -c '{stubborn}'", tmp_path) as process:
        pid = eventually_sync((tmp_path / "begun").read_text, ignoring=FileNotFoundError)
        stage = psutil.Process(int(pid))
        process.send_signal(signal.SIGINT)
        eventually_sync((tmp_path / "ignored").exists)
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert process.returncode != 0
    with suppress(psutil.NoSuchProcess):
        eventually_sync(stage.status, equal_to(psutil.STATUS_ZOMBIE))


def test_a_process_that_a_stage_leaves_behind_does_not_hold_up_the_gate(tmp_path):
    code, _ = gate("stage leaky sh -c 'sleep 600 & echo $! >pid'", tmp_path)
    psutil.Process(int((tmp_path / "pid").read_text())).kill()
    assert code == 0


def run_pytest(source, cwd, *options):
    (cwd / "test_it.py").write_text(f"import pytest\n{source}")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-c",
        ROOT / "pyproject.toml",
        "--rootdir=.",
        "-p",
        "tests.conftest",
    ]
    environ = os.environ | {"PYTHONPATH": str(ROOT), "REFUSE_SKIPS": "1"}
    done = subprocess.run(
        [*command, *options, "test_it.py"], cwd=cwd, env=environ, capture_output=True, text=True, check=False
    )
    return done.returncode, done.stdout


def test_a_function_that_only_soaks_needs_a_reason(tmp_path):
    source = """
@pytest.mark.soak{}
def test_long(): ...
@pytest.mark.slow_sampled
@pytest.mark.parametrize("n", [1, 2, 3])
def test_many(n): ...
"""
    code, output = run_pytest(source.format(""), tmp_path)
    assert code != 0
    assert "Only `make soak` would run test_it.py::test_long" in output
    code, output = run_pytest(source.format("(reason='an hour')"), tmp_path, "-v", "--tier=slow")
    assert (code, re.findall(r"::(\S+) PASSED", output)) == (0, ["test_many[3]"])


def test_a_skip_for_a_missing_tool_or_for_root_without_the_mark_fails_the_run(tmp_path):
    source = """
def test_tool(): pytest.skip("install mosquitto")
def test_other(): pytest.skip("this release has no backups")
def test_unmarked(): pytest.skip("it needs root")
@pytest.mark.root
def test_marked(): pytest.skip("it needs root")
"""
    code, output = run_pytest(source, tmp_path, "-n1")
    assert (code, re.findall(r"FAILED \S+::(\w+)", output)) == (1, ["test_tool", "test_unmarked"])
