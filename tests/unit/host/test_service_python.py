"""`shoal service install` refuses a Python environment that the services could not run."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

import shoal
from shoal_host.local import service_python
from shoal_host.local.service_python import Installation, require_usable, this_installation
from shoal_host.terminal.exits import Failure


@pytest.fixture
def top(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that all users can read, unlike `tmp_path`.

    The code under test is told that systemd services cannot access the subdirectory `home`.
    """
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        monkeypatch.setattr(service_python, "_HIDDEN", (f"{name}/home",))
        yield Path(name)


def environment(top: Path, name: str) -> Installation:
    files = [top / name / file for file in ("bin/python", "bin/shoald", "lib/shoal.py")]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    for path in (top, *top.rglob("*")):
        path.chmod(0o755)
    return Installation(files[0], files[1], (files[2],))


def refusal(installation: Installation) -> str:
    with pytest.raises(
        Failure, match=r"-m venv /opt/shoal && .* /opt/shoal/bin/shoal service install"
    ) as raised:
        require_usable(installation)
    return str(raised.value)


def test_only_an_environment_outside_the_home_directories_is_accepted(top: Path) -> None:
    require_usable(environment(top, "homework"))
    assert f"is below {top}/home" in refusal(environment(top, "home/pi/.venv"))


def test_a_link_that_leads_through_a_home_directory_is_refused(top: Path) -> None:
    opt, home, usr = (environment(top, name) for name in ("opt", "home/pi/uv", "usr"))
    for link, target in (
        (opt.python, Path("../..", home.python.relative_to(top))),
        (home.python, usr.python),
    ):
        link.unlink()
        link.symlink_to(target)
    assert f"{home.python} is below" in refusal(opt)


def test_an_editable_installation_from_a_home_directory_is_refused(top: Path) -> None:
    clone = environment(top, "home/pi/clone").libraries
    assert f"{clone[0]} is below" in refusal(environment(top, "opt")._replace(libraries=clone))


@pytest.mark.parametrize("closed", ["opt", "opt/lib", "opt/lib/shoal.py"])
def test_files_that_other_users_may_not_read_are_refused(top: Path, closed: str) -> None:
    installation = environment(top, "opt")
    (top / closed).chmod(0o750)
    assert f"may not read {top / closed}." in refusal(installation)


def test_a_missing_program_and_a_path_that_systemd_cannot_run_are_refused(top: Path) -> None:
    require_usable(environment(top, "my env (100%)"))
    for name in ("ada's env", "$env", "two\nlines"):
        assert "has a special character" in refusal(environment(top, name))
    installation = environment(top, "opt")
    installation.shoald.unlink()
    assert "shoald is missing" in refusal(installation)


def test_this_installation_has_the_programs_and_the_sources_of_this_process() -> None:
    found = this_installation()
    assert (found.python, found.shoald.is_file()) == (Path(sys.executable), True)
    assert Path(shoal.__file__) in found.libraries
