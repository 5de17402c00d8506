"""Each test belongs to one check, also if it is new."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.conftest import collect_ignore
from tests.support import ROOT, tiers
from tests.support.released.data import LEVELS, released_commits

*_, BEFORE_LAST, LAST = LEVELS
SOURCE = f"""
import pytest
def test_plain(): ...
@pytest.mark.slow
def test_slow(): ...
@pytest.mark.rare
def test_rare(): ...
@pytest.mark.soak(reason="an hour")
def test_soak(): ...
@pytest.mark.parametrize("commit", ["b6116b1"])
def test_plain_on(commit): ...
@pytest.mark.slow
@pytest.mark.parametrize("commit", ["d7668b9", "b6116b1", "7f06faf", "{BEFORE_LAST}", "{LAST}"])
def test_slow_on(commit): ...
"""
PLAIN = {"plain", "plain_on[b6116b1]"}
SLOW = {"slow", "slow_on[d7668b9]", f"slow_on[{BEFORE_LAST}]", f"slow_on[{LAST}]"}
OF_RELEASES = {"rare", "slow_on[b6116b1]", "slow_on[7f06faf]"}
EXPECTED = {
    "new/test_it.py": {"quick": PLAIN, "slow": SLOW},
    "e2e_like/test_it.py": {"quick": PLAIN, "slow": SLOW},
    "integration/new/test_it.py": {"slow": PLAIN | SLOW},
    "integration/cluster/test_it.py": {"quick": PLAIN, "long": SLOW},
    "integration/jetstream/test_it.py": {"slow": PLAIN, "long": SLOW},
    "e2e/test_it.py": {"quick": PLAIN, "long": SLOW},
    "e2e/test_manual.py": {"quick": PLAIN, "slow": SLOW},
}


@pytest.fixture
def project(tmp_path):
    """A project with the plugin, and the same tests in each kind of folder."""
    plugin = ("__init__.py", "tiers.py", "released/data.py")
    files = {f"support/{name}": (ROOT / "tests/support" / name).read_text() for name in plugin}
    for name, text in (files | dict.fromkeys(EXPECTED, SOURCE)).items():
        (tmp_path / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tests" / name).write_text(text)
    (tmp_path / "pyproject.toml").write_text((ROOT / "pyproject.toml").read_text())
    return tmp_path


def collected(project, *arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *arguments]
    environ = os.environ | {
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "pytest_asyncio.plugin,pytest_timeout",
    }
    output = subprocess.check_output(command, cwd=project, env=environ, text=True)
    return {*re.findall(r"^tests/(.*)::test_(.*)", output, re.MULTILINE)}


@pytest.mark.slow
@pytest.mark.parametrize("tier", ["quick", "slow", "long", "release", "soak"])
def test_the_folder_the_mark_and_the_release_decide_the_tier(project, tier):
    everywhere = {"release": OF_RELEASES, "soak": {"soak"}}
    expected = {(file, name) for file in EXPECTED for name in (EXPECTED[file] | everywhere).get(tier, ())}
    assert collected(project, f"--tier={tier}") == expected


@pytest.mark.slow
@pytest.mark.parametrize("path", ["integration/new", "integration/new/test_it.py"])
def test_make_test_runs_the_short_cases_of_a_slow_folder_if_it_is_named(project, path):
    found = collected(project, "--tier=quick", f"tests/{path}")
    assert found == {("integration/new/test_it.py", name) for name in PLAIN}


@pytest.mark.slow
def test_a_folder_can_still_be_ignored(project):
    files = {file for file, _ in collected(project, "--tier=quick", "--ignore=tests/e2e")}
    assert files == {"new/test_it.py", "e2e_like/test_it.py", "integration/cluster/test_it.py"}


def test_all_that_the_rules_name_exists():
    kept = [f"tests/integration/{name}" for name in tiers.WITH_FAULTS]
    for name in (*kept, *tiers.SLOW_FOLDERS, *tiers.LONG_FOLDERS, *tiers.STAY_IN_GATE):
        path, _, function = name.partition("::")
        assert (ROOT / path).exists()
        assert not function or f"def {function}(" in (ROOT / path).read_text()
    assert sorted(LEVELS) == released_commits()


@pytest.mark.parametrize("folder", collect_ignore)
def test_a_folder_that_pytest_leaves_out_has_a_target(folder):
    assert re.search(
        rf"^{folder}-test:.*\n(\t.*\n)*\t.*pytest .*tests/{folder} ",
        (ROOT / "Makefile").read_text(),
        re.MULTILINE,
    )
